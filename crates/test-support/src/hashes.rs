//! Edits a hash directly, without a coordinator.

use model::{Component, Dot, Entry, Expiry, Hlc, Sibling, Ttl};

/// Sets the field with this number to 100 bytes.
pub fn set_field(entry: &mut Entry, field: u64, dot: Dot) {
    let ttl = entry.winner().map_or(Ttl::NONE, Sibling::ttl);
    remove_field(entry, field, dot);
    let component = Component::Field { name: field.to_string().into(), value: vec![b'v'; 100].into() };
    entry.insert(Sibling::from_component(dot, &component, ttl));
}

pub fn remove_field(entry: &mut Entry, field: u64, dot: Dot) {
    let name = Some(field.to_string().into());
    entry.remove_siblings(|sibling| sibling.component().and_then(Component::into_name) == name);
    entry.record_write(dot, Expiry::NEVER);
}

/// Makes all siblings expire a day after `dot`.
pub fn extend_ttl(entry: &mut Entry, dot: Dot) {
    let ttl = Ttl { updated: dot.hlc, expiry: Expiry::at(Hlc::new(dot.hlc.millis() + 86_400_000, 0)) };
    entry.set_ttls(&vec![ttl; entry.siblings().len()]);
    entry.record_write(dot, ttl.expiry);
}
