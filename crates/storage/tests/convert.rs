//! Tests that converting a store to another engine loses no data, even if the conversion is interrupted.

use std::fs;
use std::path::Path;

use storage::{ConversionProgress, EngineError, EngineKind, EngineOptions, convert};

use crate::common::*;

on_each_engine! {
    conversion_preserves_all_entries,
    interrupted_conversion_leaves_one_complete_engine,
    wrong_engine_error_names_actual_engine,
    second_open_fails_while_engine_is_in_use,
}

fn other_kind(kind: EngineKind) -> EngineKind {
    EngineKind::ALL.into_iter().find(|candidate| *candidate != kind).unwrap()
}

fn create_filled(kind: EngineKind, dir: &Path) -> EntryMap {
    let store = open_store(open_engine(kind, dir));
    let mut expected = EntryMap::new();
    for n in 0..400_u64 {
        let key = key(format!("key {n}"));
        let updated = match n % 9 {
            0 => delete(&store, &key, dot(n + 1, 1)),
            1 => put(&store, &key, dot(n + 1, 1), &vec![n as u8; 40_000]),
            _ => put(&store, &key, dot(n + 1, 1), format!("value {n}").as_bytes()),
        };
        expected.insert(key, updated.entry);
    }
    store.flush().unwrap();
    expected
}

fn convert_to(kind: EngineKind, dir: &Path) -> Result<ConversionProgress, EngineError> {
    convert(dir, kind, &EngineOptions::default(), &mut |_| {})
}

fn list_dir(dir: &Path) -> Vec<String> {
    let mut names: Vec<_> =
        fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

fn conversion_preserves_all_entries(kind: EngineKind) {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path().join("engine");
    let expected = create_filled(kind, &dir);
    let mut reports = Vec::new();
    let progress =
        convert(&dir, other_kind(kind), &EngineOptions::default(), &mut |progress| reports.push(progress))
            .unwrap();
    assert_eq!(reports.last(), Some(&progress));
    assert!(
        reports.is_sorted_by_key(|progress| (progress.rows, progress.copied_fraction))
            && progress.copied_fraction > 1 << 31,
        "{progress:?}"
    );
    assert_eq!(
        (EngineKind::detect(&dir), list_dir(temp_dir.path())),
        (Some(other_kind(kind)), vec!["engine".to_owned()])
    );
    assert_contents(&open_store(open_engine(other_kind(kind), &dir)), &expected);
    // Convert back to the original engine.
    convert_to(kind, &dir).unwrap();
    let store = open_store(open_engine(kind, &dir));
    assert_eq!((store.open_report().key_index_rows_added, store.open_report().time_index_rows_added), (0, 0));
    assert_contents(&store, &expected);
}

fn interrupted_conversion_leaves_one_complete_engine(kind: EngineKind) {
    let temp_dir = tempfile::tempdir().unwrap();
    let (dir, converted_dir) = (temp_dir.path().join("engine"), temp_dir.path().join("made"));
    let expected = create_filled(kind, &dir);
    copy_dir(&dir, &converted_dir);
    convert_to(other_kind(kind), &converted_dir).unwrap();
    let sibling_path = |suffix: &str| temp_dir.path().join(format!("engine{suffix}"));
    // The conversion is interrupted during the copy, after the copy is complete, and between the two renames
    // that swap the directories.
    for (has_staging_dir, has_ready_dir, has_old_dir, expected_kind) in
        [(true, false, false, kind), (false, true, false, kind), (false, true, true, other_kind(kind))]
    {
        let backup_dir = temp_dir.path().join("before");
        copy_dir(&dir, &backup_dir);
        if has_staging_dir {
            copy_dir(&converted_dir, &sibling_path(".mending"));
            let (file, _) = largest_file(&sibling_path(".mending"));
            fs::remove_file(sibling_path(".mending").join(file)).unwrap();
        }
        if has_ready_dir {
            copy_dir(&converted_dir, &sibling_path(".mended"));
        }
        if has_old_dir {
            fs::rename(&dir, sibling_path(".before-convert")).unwrap();
        }
        assert_eq!(EngineKind::detect(&dir), Some(expected_kind));
        assert_contents(&open_store(open_engine(expected_kind, &dir)), &expected);
        assert_eq!(list_dir(temp_dir.path()), ["before", "engine", "made"]);
        fs::remove_dir_all(&dir).unwrap();
        fs::rename(&backup_dir, &dir).unwrap();
    }
}

fn second_open_fails_while_engine_is_in_use(kind: EngineKind) {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path().join("engine");
    let mut expected = create_filled(kind, &dir);
    let store = open_store(open_engine(kind, &dir));
    // These writes are not flushed, so some are in the engine's buffers and some in the OS page cache.
    for n in 0..100_u64 {
        let key = key(format!("new {n}"));
        expected.insert(key.clone(), put(&store, &key, dot(1_000 + n, 1), &[n as u8; 3_000]).entry);
    }
    let error = kind.open(&dir, &EngineOptions::default()).err().unwrap();
    assert!(matches!(error, EngineError::InUse { .. }), "{error}");
    drop(store);
    assert_contents(&open_store(open_engine(kind, &dir)), &expected);
}

fn wrong_engine_error_names_actual_engine(kind: EngineKind) {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path().join("engine");
    let expected = create_filled(kind, &dir);
    let files_before = list_files(&dir);
    let error = other_kind(kind).open(&dir, &EngineOptions::default()).err().unwrap();
    assert!(matches!(error, EngineError::WrongEngine { .. }), "{error}");
    assert!(error.to_string().contains(kind.name()) && list_files(&dir) == files_before);
    assert_contents(&open_store(open_engine(kind, &dir)), &expected);
    assert!(convert_to(kind, &temp_dir.path().join("none")).is_err());
}
