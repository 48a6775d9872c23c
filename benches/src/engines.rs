//! Opens temporary storage engines for the benchmarks.

use std::sync::Arc;

use storage::{Engine, EngineKind, EngineOptions, MemoryEngine};
use tempfile::TempDir;

/// An engine and its temporary directory, if it has one. The directory is deleted on drop.
pub struct TempEngine {
    /// The open engine.
    pub engine: Arc<dyn Engine>,
    _dir: Option<TempDir>,
}

/// A kind of storage engine to benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EngineUnderTest {
    /// The in-memory engine.
    Memory,
    /// sled, in the system's temporary directory.
    Sled,
    /// fjall, in the system's temporary directory.
    Fjall,
}

impl EngineUnderTest {
    /// Every kind of engine.
    pub const ALL: [EngineUnderTest; 3] =
        [EngineUnderTest::Memory, EngineUnderTest::Sled, EngineUnderTest::Fjall];

    /// Returns the name used in benchmark IDs.
    pub fn name(self) -> &'static str {
        match self {
            EngineUnderTest::Memory => "memory",
            EngineUnderTest::Sled => "sled",
            EngineUnderTest::Fjall => "fjall",
        }
    }

    /// Opens an empty engine of this kind.
    pub fn open(self) -> TempEngine {
        let kind = match self {
            EngineUnderTest::Memory => {
                return TempEngine { engine: Arc::new(MemoryEngine::new()), _dir: None };
            }
            EngineUnderTest::Sled => EngineKind::Sled,
            EngineUnderTest::Fjall => EngineKind::Fjall,
        };
        let dir = tempfile::tempdir().unwrap();
        let opened = kind.open(&dir.path().join("engine"), &EngineOptions::default()).unwrap();
        TempEngine { engine: opened.engine, _dir: Some(dir) }
    }
}
