//! The two kinds of rounds that compare the whole replica with the upstream's.

use storage::Store;

use super::failure::FailureKind;
use super::session::SessionReceiver;
use super::walk::WalkReceiver;
use crate::frames::ChildFrame;

pub(super) enum Comparison {
    Session(Box<SessionReceiver>),
    Walk(Box<WalkReceiver>),
}

impl Comparison {
    /// Returns whether the round may end.
    pub fn is_verified(&self) -> bool {
        match self {
            Self::Session(session) => session.is_verified(),
            Self::Walk(walk) => walk.is_verified(),
        }
    }

    /// Returns whether [`Comparison::step`] has work to do.
    pub fn is_runnable(&self) -> bool {
        match self {
            Self::Session(session) => session.is_runnable(),
            Self::Walk(walk) => walk.is_runnable(),
        }
    }

    /// Does a bounded amount of work, and returns the frames to send.
    pub fn step(&mut self, store: &Store) -> Result<Vec<ChildFrame>, FailureKind> {
        let (number, frames) = match self {
            Self::Session(session) => (session.number, session.step(store)?),
            Self::Walk(walk) => (walk.number, walk.step(store)?),
        };
        Ok(frames.into_iter().map(|frame| ChildFrame::Session { number, frame }).collect())
    }
}
