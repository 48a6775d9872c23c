//! Tests of data directories: crashes, damage, full and hung disks, and the storage engines.

mod bit_flips;
mod commit_log;
mod crashes;
mod engines;
mod file_damage;
mod last_copy;
mod maintenance;
mod private_files;
mod record_recovery;
mod stalls;
mod store_damage;
mod volumes;
