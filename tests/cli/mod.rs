//! Tests of the commands of the `mangrove` program.

mod arguments;
mod basics;
mod bench;
mod bench_fleet;
mod conditions;
pub mod connection_errors;
mod dev;
mod directory_transfer;
mod edit;
mod endpoints;
mod export_import;
mod file_formats;
mod habits;
mod import_formats;
mod import_restore;
mod init;
mod lock;
mod repairs;
mod restore_locks;
mod scale_down;
mod simulate;
mod slow_readers;
mod status;
mod tools;
mod upgrade_check;
mod usage;
mod verify;
