//! Fetches and renders the parts of a cluster's state that several commands show.

pub(crate) mod compare;
