//! The URLs of a follower's seeds.

use std::sync::Arc;

use parking_lot::RwLock;

/// A seed keeps its index when a stand-in takes its place. Clones share the list.
#[derive(Clone)]
pub struct SeedUrls(Arc<RwLock<Vec<String>>>);

impl SeedUrls {
    pub fn new(urls: Vec<String>) -> Self {
        Self(Arc::new(RwLock::new(urls)))
    }

    pub fn count(&self) -> usize {
        self.0.read().len()
    }

    pub fn get(&self, index: usize) -> Option<String> {
        self.0.read().get(index).cloned()
    }

    pub fn to_vec(&self) -> Vec<String> {
        self.0.read().clone()
    }

    pub fn replace(&self, urls: &[String]) {
        self.0.write().iter_mut().zip(urls).for_each(|(old, new)| old.clone_from(new));
    }
}
