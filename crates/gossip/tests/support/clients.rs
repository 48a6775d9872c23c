//! Client operations on a `TestCluster`, and helpers that inspect the members' stores.

use super::*;

impl TestCluster {
    /// Writes a value durably and notifies the core, as an acknowledged PUT does.
    pub fn put(&mut self, node: NodeId, key: &Key, value: &str, context: Option<&Context>) {
        self.put_without_rumor(node, key, value, context);
        self.handle_event(node, Event::LocalWrites { keys: vec![key.clone()] });
    }

    /// Writes a value without notifying the core, as if the client had disconnected before the
    /// acknowledgement.
    pub fn put_without_rumor(&mut self, node: NodeId, key: &Key, value: &str, context: Option<&Context>) {
        self.put_with_ttl(node, key, value, context, None);
    }

    /// Writes a value with an optional TTL. The core is not notified, so it sends no rumor.
    pub fn put_with_ttl(
        &mut self,
        node: NodeId,
        key: &Key,
        value: &str,
        context: Option<&Context>,
        ttl: Option<Duration>,
    ) {
        let dot = self.next_dot(node);
        let horizon = self.nodes[&node].store.gc_bounds().horizon;
        let expiry = coordinator::compute_expiry(ttl, dot.hlc.millis(), horizon, self.config.rules).unwrap();
        let new_value = NewValue {
            value: Bytes::from(value.to_owned()),
            content_type: None,
            ttl: model::Ttl::fixed(expiry),
        };
        let limits = WriteLimits { value_bytes_max: 16 << 20, ..WriteLimits::default() };
        let store = &self.nodes[&node].store;
        let watermark = self.watermark(node);
        store
            .update(key, |stored_entry| {
                coordinator::put(stored_entry, context, dot, new_value, watermark, &limits).map(Some)
            })
            .unwrap();
        store.flush().unwrap();
    }

    /// Deletes a key durably and notifies the core, as an acknowledged DELETE does.
    pub fn delete(&mut self, node: NodeId, key: &Key) {
        let dot = self.next_dot(node);
        let watermark = self.watermark(node);
        let store = &self.nodes[&node].store;
        store
            .update(key, |stored_entry| {
                coordinator::delete(stored_entry, None, dot, watermark, &WriteLimits::default())
            })
            .unwrap();
        store.flush().unwrap();
        self.handle_event(node, Event::LocalWrites { keys: vec![key.clone()] });
    }

    pub fn get(&self, node: NodeId, key: &Key) -> Option<Entry> {
        self.nodes[&node].store.get(key).unwrap()
    }

    pub fn values(&self, node: NodeId, key: &Key) -> Vec<String> {
        let entry = self.get(node, key).unwrap_or_default();
        entry.siblings().iter().map(|sibling| String::from_utf8_lossy(sibling.value()).into_owned()).collect()
    }

    pub fn roots_equal(&self) -> bool {
        let roots: BTreeSet<(u64, u128)> = self
            .nodes
            .values()
            .filter(|node| node.is_up)
            .map(|node| (node.store.root().count, node.store.root().sum))
            .collect();
        roots.len() == 1
    }

    pub fn assert_converged(&self) {
        let roots: Vec<_> = self
            .nodes
            .iter()
            .map(|(node_id, node)| (*node_id, node.store.root(), node.store.counts()))
            .collect();
        assert!(self.roots_equal(), "roots differ: {roots:?}");
    }
}
