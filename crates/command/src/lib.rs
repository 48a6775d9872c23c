//! What the commands of the `mangrove` program have in common: what they write, how they end, and the nodes that they start.
//!
//! | module | what it holds |
//! |---|---|
//! | `output` | tables, colour, plain lines where output is piped, numbers for people |
//! | `outlet` | files that commands write |
//! | `progress` | how far long work is |
//! | `error` | why a command failed, what to do next, and the exit code |
//! | `why` | what to say where a node does not answer as hoped |
//! | `signals` | being asked to stop |
//! | `child`, `logs` | nodes as child processes: what they are started with, and what they log |

pub mod child;
pub mod error;
pub mod explain;
pub mod logs;
pub mod output;
pub mod output_file;
pub mod progress;
pub mod signals;
