//! Shared support for the `mangrove` subcommands: output, errors and exit codes, and nodes as child
//! processes.
//!
//! | module | contents |
//! |---|---|
//! | `output` | tables, colour, prompts and number formatting |
//! | `output_file` | atomic writes of output files |
//! | `progress` | progress bars and status lines |
//! | `error` | the error type of commands, and exit codes |
//! | `explain` | conversion of client errors into messages with a suggested fix |
//! | `signals` | SIGINT and SIGTERM handling |
//! | `child`, `logs` | running nodes as child processes and following their logs |

pub mod child;
pub mod error;
pub mod explain;
pub mod logs;
pub mod output;
pub mod output_file;
pub mod progress;
pub mod signals;
