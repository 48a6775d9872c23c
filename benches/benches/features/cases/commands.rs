//! The command-line tools and the client libraries.

use std::fs;
use std::io::{self, Write};
use std::time::Duration;

use serde_json::json;

use super::PREFIX;
use crate::inputs::Row;
use crate::nodes::to_io_error;
use crate::resp::encode;
use crate::run::{Run, reads, writes};
use crate::servers::SystemId::{Etcd, Git, Nats, Redis, Rsync, Tar};
use crate::session::Listing;

/// Returns rows whose values are letters, for the tools that handle text.
fn text_rows(run: &Run, prefix: &str) -> Vec<Row> {
    let mut rows = run.inputs.default_rows(prefix, run.size);
    rows.iter_mut().flat_map(|(_, value)| value).for_each(|byte| *byte = b'a' + *byte % 26);
    rows
}

pub async fn cli(run: &mut Run) -> io::Result<()> {
    let rows = text_rows(run, PREFIX);
    run.load(&rows).await?;
    let (get, put, list_keys) = match run.system {
        Etcd => ("etcdctl get", "etcdctl put", format!("etcdctl get --keys-only --prefix {PREFIX}")),
        Redis => ("redis-cli get", "redis-cli set", format!("redis-cli keys '{PREFIX}*'")),
        _ => ("mangrove get", "mangrove put", format!("mangrove list {PREFIX}")),
    };
    run.measure_script(reads("get"), &format!("{get} {}", rows[0].0)).await?;
    run.measure_script(writes("put", 10), &format!("{put} {} $N", rows[0].0)).await?;
    run.measure_script(reads("list keys").per("key", run.size), &list_keys).await?;
    if run.system != Redis {
        let list = run.choose("mangrove list --values --json", "etcdctl get --write-out json --prefix");
        run.measure_script(reads("list values as JSON").per("key", run.size), &format!("{list} {PREFIX}"))
            .await?;
    }
    if run.system == Etcd {
        return Ok(());
    }
    let operation = |(key, value): &Row| match run.system {
        Redis => encode("SET", &[key.as_bytes(), value]),
        _ => {
            format!("{}\n", json!({ "op": "put", "key": key, "text": String::from_utf8_lossy(value) })).into()
        }
    };
    let operations: Vec<u8> = text_rows(run, "new/").iter().flat_map(operation).collect();
    fs::write(run.servers.dir.join("operations"), operations)?;
    let script = run.choose("mangrove batch operations", "redis-cli --pipe <operations");
    run.measure_script(writes("batch from a file", 1).per("key", run.size), script).await
}

/// etcd copies its database file, whereas Mangrove's export suits any engine.
pub async fn backup(run: &mut Run) -> io::Result<()> {
    let size = run.size;
    run.load(&run.inputs.default_rows(PREFIX, size)).await?;
    let export = run.choose("mangrove export backup$N", "etcdctl snapshot save backup$N");
    run.measure_script(reads("export").per("key", size), export).await?;
    let check = run.choose("mangrove export --verify backup0", "etcdutl snapshot status backup0");
    run.measure_script(reads("check an export").per("key", size), check).await?;

    run.servers.nodes.stop(0, Duration::from_mins(5)).await.map_err(to_io_error)?;
    let convert = format!("mangrove convert n1 {} --compact", run.system);
    let compact = run.choose(convert.as_str(), "etcdutl defrag --data-dir n1");
    run.measure_script(writes("compact offline", 1).per("key", size), compact).await?;

    let import = writes("import", 1).per("key", size);
    run.servers.nodes.wipe(0).map_err(to_io_error)?;
    if run.system.is_peer() {
        return run.measure_script(import, "etcdutl snapshot restore backup0 --data-dir n1").await;
    }
    run.servers.start().await?;
    run.settle().await;
    run.measure_script(import, "mangrove import backup0").await?;
    run.session().list(PREFIX, Listing::Count, size).await
}

pub async fn verify(run: &mut Run) -> io::Result<()> {
    run.load(&run.inputs.default_rows(PREFIX, run.size)).await?;
    let script = run.choose("mangrove verify", "etcdctl endpoint hashkv --cluster");
    run.measure_script(reads("compare the members"), script).await
}

pub async fn bundle_of_many_files(run: &mut Run) -> io::Result<()> {
    bundle(run, run.size, 1_000).await
}

pub async fn bundle_of_large_files(run: &mut Run) -> io::Result<()> {
    bundle(run, 5, run.size).await
}

/// Copies a directory to a central place, and from there to a server. The peers do not wait for the disk.
async fn bundle(run: &mut Run, file_count: usize, file_bytes: usize) -> io::Result<()> {
    let paths = run.inputs.write_files(&run.servers.dir, file_count, file_bytes)?;
    let (publish, install) = match run.system {
        Rsync => ("rsync --archive source/ hub", "rsync --archive --compress hub/ target"),
        Git => {
            let settings = "[user]\nname = bench\nemail = bench@example.com\n[maintenance]\nauto = false\n";
            let setup = format!(
                "for dir in source target; do git init $dir; echo '{settings}' >>$dir/.git/config; done"
            );
            run.servers.shell(&setup).await?;
            (
                "git -C source add --all; git -C source commit --quiet -m update",
                "git -C target pull --quiet ../source",
            )
        }
        Tar => {
            run.servers.shell("zstd --version").await?;
            ("tar --zstd -cf hub.tar source", "mkdir -p target; tar --zstd -xf hub.tar -C target")
        }
        _ => ("mangrove bundle publish site source", "mangrove bundle sync site target --once"),
    };
    run.measure_script(writes("publish", 1), publish).await?;
    run.measure_script(writes("install", 1), install).await?;
    writeln!(fs::File::options().append(true).open(run.servers.dir.join(&paths[0]))?, "changed: yes")?;
    run.measure_script(writes("publish one changed file", 1), publish).await?;
    run.measure_script(writes("install one changed file", 1), install).await
}

pub async fn directories(run: &mut Run) -> io::Result<()> {
    run.inputs.write_files(&run.servers.dir, run.size, 1_000)?;
    let import = run.choose("mangrove import --dir source", "rsync --archive --checksum source/ hub");
    let export = run.choose("mangrove export --dir target", "rsync --archive hub/ target");
    for (name, script) in [("import", import), ("import unchanged files", import), ("export", export)] {
        run.measure_script(writes(name, 1).per("file", run.size), script).await?;
    }
    Ok(())
}

pub async fn python(run: &mut Run) -> io::Result<()> {
    library(run, "python3", "library.py", "blocking").await
}

pub async fn asyncio(run: &mut Run) -> io::Result<()> {
    library(run, "python3", "library.py", "asyncio").await
}

pub async fn javascript(run: &mut Run) -> io::Result<()> {
    library(run, "node", "library.mjs", "").await
}

/// Runs a script that measures its own process. Each line of its output has a step, a unit and a cost.
async fn library(run: &mut Run, interpreter: &str, script: &str, mode: &str) -> io::Result<()> {
    let rows = text_rows(run, PREFIX);
    run.load(&rows).await?;
    let slot = &run.servers.endpoint.slot;
    let url = match run.system {
        Redis => format!("redis://{}", slot.monitoring_address()),
        Nats => format!("nats://{}", slot.client_address),
        _ => slot.url(),
    };
    let command = format!(
        "{interpreter} \"$REPOSITORY/benches/benches/features/{script}\" {url} {PREFIX} {} {} {} {mode}",
        rows.len(),
        rows[0].0,
        run.inputs.value_bytes
    );
    for line in run.servers.shell(&command).await?.0.lines() {
        let (step, unit, cost): (String, String, f64) = serde_json::from_str(line)?;
        run.record(&step, &format!("µs/{unit}"), cost);
    }
    Ok(())
}
