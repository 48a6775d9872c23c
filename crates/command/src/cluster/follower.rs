//! Builds the command line of a follower in a local cluster.

use std::ffi::OsString;

use super::NodeSlot;

/// The settings that make a node a follower.
#[derive(Debug, Clone, Default)]
pub struct FollowerOptions {
    /// The URLs of the nodes that the follower asks for an upstream.
    pub seeds: Vec<String>,
    /// Whether the follower accepts followers of its own.
    pub relay: bool,
    /// Whether the follower keeps its data in memory instead of in the slot's data directory.
    pub memory: bool,
}

impl NodeSlot {
    /// Returns the arguments that run `mangrove serve` in this slot as a follower.
    pub fn follower_arguments(&self, options: &FollowerOptions) -> Vec<OsString> {
        let mut arguments: Vec<OsString> = vec!["serve".into(), "--name".into(), self.name.clone().into()];
        if options.memory {
            arguments.push("--memory".into());
        } else {
            arguments.extend(["--data-dir".into(), self.data_dir.clone().into_os_string()]);
        }
        arguments.extend(["--http".into(), self.client_address.to_string().into()]);
        arguments.extend(["--follow".into(), options.seeds.join(",").into()]);
        if options.relay {
            arguments.extend(["--relay".into(), self.url().into()]);
        }
        arguments
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn builds_arguments_of_leaf_and_relay() {
        let slot = NodeSlot::follower("f1", Path::new("/d"), 9000);
        let line = |relay, memory| {
            let seeds = vec!["http://a:1".to_owned(), "http://b:2".to_owned()];
            slot.follower_arguments(&FollowerOptions { seeds, relay, memory }).join(" ".as_ref())
        };
        assert_eq!(
            line(false, true),
            "serve --name f1 --memory --http 127.0.0.1:9000 --follow http://a:1,http://b:2"
        );
        assert_eq!(
            line(true, false),
            "serve --name f1 --data-dir /d/f1 --http 127.0.0.1:9000 --follow http://a:1,http://b:2 \
             --relay http://127.0.0.1:9000"
        );
    }
}
