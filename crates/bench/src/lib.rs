//! Implements `mangrove bench` and `mangrove simulate`.
//!
//! | module | contents |
//! |---|---|
//! | [`bench`](mod@bench) | load, repair and fleet benchmarks, run against real node processes over HTTP |
//! | [`simulate`] | the command line of the deterministic cluster simulator, which injects faults |

pub mod bench;
pub mod simulate;
mod svg;

use command::{error, output, signals};
