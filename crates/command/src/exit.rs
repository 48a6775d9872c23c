//! The fatal errors that stop a node, with their messages and exit codes.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::PathBuf;

use thiserror::Error;

use crate::error::{CliError, EXIT_FAILED, EXIT_REFUSED};

/// An error that stops a node or prevents it from starting. The message is printed to stderr as a single
/// line, which states the problem and how to fix it.
#[derive(Debug, Error)]
pub enum FatalError {
    /// Another process holds the data directory's lock. Nothing was changed.
    #[error(
        "the data directory {} is in use by another process: stop that process, or choose another \
         directory with --data-dir",
        path.display()
    )]
    DataDirInUse { path: PathBuf },

    /// The data directory and the seeds belong to different clusters. Nothing was changed.
    #[error(
        "the data directory {} belongs to cluster {local_cluster}, but the seeds are members of cluster {seed_cluster}: \
         correct --join; to join their cluster as a new node without this data, choose an empty --data-dir",
        path.display()
    )]
    ClusterMismatch {
        path: PathBuf,
        /// The ID of the data directory's cluster, formatted for display.
        local_cluster: String,
        /// The ID of the seeds' cluster, formatted for display.
        seed_cluster: String,
    },

    /// The data directory was created by a different storage engine. Nothing was changed.
    #[error(
        "the data directory {} was created by the engine {actual}, but the setting `engine` is {requested}: remove the setting, or \
         convert the data with mangrove convert {} {requested}",
        path.display(),
        path.display()
    )]
    EngineMismatch {
        path: PathBuf,
        /// The engine that created the data directory.
        actual: &'static str,
        /// The engine that the settings request.
        requested: &'static str,
    },

    /// The cluster already has another process with this node's identity, so one of the two data directories
    /// is a copy of the other.
    #[error(
        "the data directory {} and another process's data directory are copies of each other: {reason}. Stop \
         the other process first, or start this one as a new node, with an empty --data-dir and a different \
         --name",
        path.display()
    )]
    DuplicateNode {
        path: PathBuf,
        /// The reason that a member gave for rejecting this process.
        reason: String,
    },

    /// The data directory cannot be created, read or written.
    #[error(
        "the data directory {} cannot be used: {reason}; check its owner, permissions and free space, look \
         for damaged files, or choose another directory with --data-dir",
        path.display()
    )]
    DataDirUnusable {
        path: PathBuf,
        /// The error from the operating system.
        reason: String,
        /// Whether the cause may be temporary, such as a full disk.
        is_transient: bool,
    },

    /// The process lacks the permission to create or write the data directory.
    #[error(
        "the data directory {} cannot be used: the node runs as the user with id {uid}, who may not write to it; give \
         it to that user with `chown -R {uid} DIRECTORY` (for a container, on its host), or choose another directory \
         with --data-dir",
        path.display()
    )]
    DataDirDenied { path: PathBuf, uid: u32 },

    /// A file in the data directory is corrupt. Nothing was changed.
    #[error(
        "the data directory {} cannot be used: {reason}. Do not remove individual files: move the whole \
         directory aside, keep it, and start with an empty directory and --join; the other members will \
         refill it (in a single-node cluster, restore a backup)",
        path.display()
    )]
    DataDirCorrupt {
        path: PathBuf,
        /// The name of the file and a description of the damage.
        reason: String,
    },

    /// A newer release has written the data directory. Nothing was changed.
    #[error(
        "the data directory {} was written by a newer version of Mangrove ({reason}). Nothing was changed: start \
         the newer version again, or see \"Downgrading\" in docs/operate/upgrades.md",
        path.display()
    )]
    NewerFormat {
        path: PathBuf,
        /// The format versions of the directory and of this binary.
        reason: String,
    },

    /// The `require_data` setting is on, but the data directory does not contain a member's store. Nothing
    /// was changed.
    #[error(
        "the data directory {} holds no data, and the setting `require_data` is on: mount its volume, or turn the setting off \
         for one start to begin with an empty directory",
        path.display()
    )]
    DataDirEmpty { path: PathBuf },

    /// The node was started as root on data that belongs to another user. Nothing was changed.
    #[error(
        "the data in {} belongs to the user with id {uid}, who would be unable to use files written by root: \
         run the node as that user, or make root the owner with chown -R",
        path.display()
    )]
    OwnerMismatch {
        path: PathBuf,
        /// The user ID of the data's owner.
        uid: u32,
    },

    /// The `member` file, which stores the node's identity, is missing or belongs to a different cluster than
    /// the store. No record was changed.
    #[error(
        "the store in {} does not belong to this node's identity: {reason}. No record was changed. Restore the `member` file that \
         belongs to this store, or move the directory aside as a whole, and start with an \
         empty one and --join",
        path.display()
    )]
    IdentityMismatch { path: PathBuf, reason: String },

    /// A port is already in use. Nothing was changed.
    #[error(
        "the {listener} port {address} is in use by another process: stop that process, or choose another \
         port with {flag}"
    )]
    PortInUse {
        /// The listener's name: "HTTP" or "gossip".
        listener: &'static str,
        address: SocketAddr,
        /// The flag that sets the address.
        flag: &'static str,
    },

    /// The address is not assigned to this machine, although it may be assigned later. Nothing was changed.
    #[error(
        "the {listener} address {address} is not assigned to this machine: correct {flag}, or check the network configuration"
    )]
    AddressUnavailable {
        /// The listener's name: "HTTP" or "gossip".
        listener: &'static str,
        address: SocketAddr,
        /// The flag that sets the address.
        flag: &'static str,
    },

    /// An address cannot be bound for another reason, such as a privileged port.
    #[error("the {listener} address {address} cannot be bound: {reason}; choose another with {flag}")]
    BindFailed {
        /// The listener's name: "HTTP" or "gossip".
        listener: &'static str,
        address: SocketAddr,
        /// The error from the operating system.
        reason: String,
        /// The flag that sets the address.
        flag: &'static str,
    },

    /// The settings or arguments are invalid. The message names the setting and suggests a fix.
    #[error("{0}")]
    InvalidSettings(String),

    /// Any other failure of a running node. The exit code is 1.
    #[error("{0}")]
    Failed(String),
}

impl FatalError {
    /// Classifies the error from binding `address`. `flag` is the flag that sets the address.
    #[must_use]
    pub fn from_bind_error(
        listener: &'static str,
        address: SocketAddr,
        flag: &'static str,
        error: &std::io::Error,
    ) -> Self {
        match error.kind() {
            ErrorKind::AddrInUse => Self::PortInUse { listener, address, flag },
            ErrorKind::AddrNotAvailable => Self::AddressUnavailable { listener, address, flag },
            _ => Self::BindFailed { listener, address, reason: error.to_string(), flag },
        }
    }

    /// Returns whether the cause may resolve itself, in which case startup is worth retrying.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        match self {
            Self::DataDirInUse { .. }
            | Self::DataDirEmpty { .. }
            | Self::PortInUse { .. }
            | Self::AddressUnavailable { .. } => true,
            Self::DataDirUnusable { is_transient, .. } => *is_transient,
            _ => false,
        }
    }

    /// Returns the process's exit code: [`EXIT_FAILED`] (1) for [`FatalError::Failed`], and otherwise
    /// [`EXIT_REFUSED`] (2).
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Failed(_) => EXIT_FAILED,
            _ => EXIT_REFUSED,
        }
    }
}

impl From<FatalError> for CliError {
    fn from(fatal: FatalError) -> Self {
        let message = fatal.to_string();
        if fatal.exit_code() == EXIT_FAILED { Self::Failed(message) } else { Self::Refused(message) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_in_use_exits_with_code_two() {
        let address: SocketAddr = "127.0.0.1:7710".parse().unwrap();
        let fatal = FatalError::from_bind_error("HTTP", address, "--http", &ErrorKind::AddrInUse.into());
        assert_eq!(fatal.exit_code(), 2);
        assert_eq!(
            fatal.to_string(),
            "the HTTP port 127.0.0.1:7710 is in use by another process: stop that process, or choose another \
             port with --http"
        );
    }

    #[test]
    fn every_message_is_one_line() {
        let path = PathBuf::from("/var/lib/mangrove");
        let errors = [
            FatalError::DataDirInUse { path: path.clone() },
            FatalError::ClusterMismatch {
                path: path.clone(),
                local_cluster: "aa".into(),
                seed_cluster: "bb".into(),
            },
            FatalError::EngineMismatch { path: path.clone(), actual: "sled", requested: "fjall" },
            FatalError::DataDirUnusable {
                path: path.clone(),
                reason: "permission denied".into(),
                is_transient: false,
            },
            FatalError::DataDirCorrupt { path: path.clone(), reason: "member is damaged".into() },
            FatalError::DataDirEmpty { path: path.clone() },
            FatalError::OwnerMismatch { path: path.clone(), uid: 7710 },
            FatalError::IdentityMismatch {
                path: path.clone(),
                reason: "the file `member` is missing".into(),
            },
            FatalError::DuplicateNode { path, reason: "n2 is already running".into() },
        ];
        for fatal in errors {
            assert_eq!(fatal.exit_code(), EXIT_REFUSED);
            assert_eq!(fatal.to_string().lines().count(), 1);
        }
        assert_eq!(FatalError::Failed("the disk failed".into()).exit_code(), EXIT_FAILED);
    }
}
