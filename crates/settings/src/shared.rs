//! The settings that must be equal on all members.

use std::collections::BTreeMap;

use crate::Settings;
use crate::setting::Setting;

/// If members differ in one of these, the result of a request depends on the member that receives it.
const SHARED_KEYS: [&str; 10] = [
    "catalogue_prefix",
    "evict_after",
    "followers_forget_after",
    "forget_deletes",
    "history_prefix",
    "history_retention",
    "redis_db0_prefix",
    "redis_flush_all",
    "require_token",
    "value_bytes_max",
];

impl Settings {
    /// Returns the settings that must be equal on all members, by their keys. A value has the form of a flag, and is
    /// empty if the setting is unset. Lists are sorted, so that equal settings have equal texts.
    #[must_use]
    pub fn shared_values(&self) -> BTreeMap<String, String> {
        let format = |setting: &Setting| {
            let value = (setting.format)(self).unwrap_or_default();
            let mut elements: Vec<&str> = value.split(',').collect();
            elements.sort_unstable();
            elements.dedup();
            (setting.key.to_owned(), elements.join(","))
        };
        SHARED_KEYS.into_iter().filter_map(Setting::find).map(format).collect()
    }
}

#[test]
fn every_shared_value_is_accepted_by_its_setting() {
    let values = Settings::default().shared_values();
    assert_eq!(values.len(), SHARED_KEYS.len());
    for (key, value) in values {
        assert!((Setting::find(&key).unwrap().parse)(&mut Settings::default(), &value).is_some(), "{key}");
    }
}
