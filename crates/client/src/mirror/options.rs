//! The options of a mirror.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use model::Key;

type Decoder<V> = Box<dyn Fn(&Bytes) -> Result<V, String> + Send + Sync>;

type ChangeCallback<V> = Box<dyn Fn(&Key, Option<&V>) + Send + Sync>;

/// Options for [`crate::Client::mirror_with`]. By default, the values stay bytes.
pub struct MirrorOptions<V> {
    pub(super) decode: Decoder<V>,
    pub(super) defaults: Option<BTreeMap<Key, V>>,
    pub(super) on_change: Option<ChangeCallback<V>>,
}

impl Default for MirrorOptions<Bytes> {
    fn default() -> Self {
        Self { decode: Box::new(|bytes| Ok(bytes.clone())), defaults: None, on_change: None }
    }
}

impl<V: fmt::Debug> fmt::Debug for MirrorOptions<V> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("MirrorOptions").field("defaults", &self.defaults).finish_non_exhaustive()
    }
}

impl<V> MirrorOptions<V> {
    /// Decodes each new value once, in the mirror's task. If `decode` fails or panics, the key keeps its last good value.
    /// The mirror logs the error, and lists it in [`crate::DecodedMirror::decode_errors`].
    pub fn decode<E: fmt::Display>(decode: impl Fn(&[u8]) -> Result<V, E> + Send + Sync + 'static) -> Self {
        Self {
            decode: Box::new(move |bytes| decode(bytes).map_err(|error| error.to_string())),
            defaults: None,
            on_change: None,
        }
    }

    /// Sets the values of the keys that the store lacks, so a deleted key returns to its default. During an outage, a
    /// mirror starts with its defaults, even with empty ones, as soon as it has tried each endpoint.
    #[must_use]
    pub fn defaults(self, defaults: impl IntoIterator<Item = (Key, V)>) -> Self {
        Self { defaults: Some(defaults.into_iter().collect()), ..self }
    }

    /// Calls `on_change` in the mirror's task after each change that follows the start, with the key and its new value.
    /// The value is `None` if the key was removed. The next change waits for the call, and a panic in it is logged.
    #[must_use]
    pub fn on_change(self, on_change: impl Fn(&Key, Option<&V>) + Send + Sync + 'static) -> Self {
        Self { on_change: Some(Box::new(on_change)), ..self }
    }
}
