//! The engines that benches run on.

use std::sync::Arc;

use storage::{Engine, EngineKind, EngineOptions, MemoryEngine};
use tempfile::TempDir;

/// An engine and, if it has one, the folder it lives in, which goes with it.
pub struct TempEngine {
    /// The engine.
    pub engine: Arc<dyn Engine>,
    _dir: Option<TempDir>,
}

/// Which engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EngineUnderTest {
    /// The engine in memory.
    Memory,
    /// An engine on disk, in a folder under the system's place for temporary files.
    Sled,
    /// The other one.
    Fjall,
}

impl EngineUnderTest {
    /// All of them.
    pub const ALL: [EngineUnderTest; 3] =
        [EngineUnderTest::Memory, EngineUnderTest::Sled, EngineUnderTest::Fjall];

    /// As in the names of benches.
    pub fn name(self) -> &'static str {
        match self {
            EngineUnderTest::Memory => "memory",
            EngineUnderTest::Sled => "sled",
            EngineUnderTest::Fjall => "fjall",
        }
    }

    /// An empty engine of this kind.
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
