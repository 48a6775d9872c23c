//! Shared support for the `mangrove` subcommands: output, errors and exit codes, and nodes as child
//! processes.
//!
//! | module | contents |
//! |---|---|
//! | `output` | tables, colour, prompts and number formatting |
//! | `output_file` | atomic writes of output files |
//! | `terminal` | the filter that keeps control characters away from terminals |
//! | `progress` | progress bars and status lines |
//! | `error` | the error type of commands, and exit codes |
//! | `exit` | the fatal errors that stop a node |
//! | `explain` | conversion of client errors into messages with a suggested fix |
//! | `signals` | SIGINT and SIGTERM handling |
//! | `job` | the supervision of a user's command and its descendants |
//! | `stand_ins` | the members that take the place of configured endpoints, for followers and agents |
//! | `cluster` | local clusters of child processes, for `mangrove dev` and the benchmarks |
//! | `usage` | CPU time, memory and loopback traffic, read from `/proc` |
//! | `test_timeouts` | longer timeouts for the system tests |

pub mod cluster;
pub mod error;
pub mod exit;
pub mod explain;
pub mod job;
pub mod output;
pub mod output_file;
pub mod progress;
pub mod signals;
pub mod stand_ins;
pub mod terminal;
pub mod test_timeouts;
pub mod usage;
