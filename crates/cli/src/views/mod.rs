//! Fetches and renders the parts of a cluster's state that several commands show.

pub(crate) mod compare;
pub(crate) mod followers;
pub(crate) mod member_row;
pub(crate) mod members;
pub(crate) mod repairs;
pub(crate) mod roster;
