//! Listing keys.

use api::Listed;
use futures_util::stream::{self, Stream, StreamExt, TryStreamExt};
use hyper::Method;
use model::Key;
use serde::Deserialize;

use crate::endpoint::encoded;
use crate::send::Call;
use crate::{Client, Error};

/// How many keys a page of [`Client::keys`] has.
const PAGE: usize = 1_000;

/// One page of keys.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Page {
    /// The keys, in ascending byte order.
    pub items: Vec<Listed>,
    /// Where the next page starts; `None` at the end.
    #[serde(default, deserialize_with = "api::text::next::deserialize")]
    pub next: Option<Key>,
}

impl Client {
    /// One page of the keys that begin with `prefix`, from `start` on; `limit` is 1 to 1,000.
    ///
    /// # Errors
    /// Any [`Error`].
    pub async fn list(&self, prefix: &[u8], start: Option<&[u8]>, limit: usize) -> Result<Page, Error> {
        let mut target = format!("/v1/kv?limit={limit}&prefix={}", encoded(prefix));
        if let Some(start) = start {
            target = format!("{target}&start={}", encoded(start));
        }
        self.send(Call::new(Method::GET, target)).await?.json()
    }

    /// All keys that begin with `prefix`, page by page. The listing is not of one instant: a key
    /// written meanwhile may be there or not.
    pub fn keys(&self, prefix: &[u8]) -> impl Stream<Item = Result<Listed, Error>> + Send + use<> {
        let client = self.clone();
        let prefix = prefix.to_vec();
        // The start of the page to fetch; None once the last one was.
        let pages = stream::try_unfold(Some(None::<Key>), move |at| {
            let (client, prefix) = (client.clone(), prefix.clone());
            async move {
                let Some(start) = at else { return Ok::<_, Error>(None) };
                let page = client.list(&prefix, start.as_ref().map(Key::as_bytes), PAGE).await?;
                // A server that does not move on must not keep us for ever.
                let next = page.next.filter(|next| start.as_ref().is_none_or(|start| next > start));
                Ok(Some((page.items, next.map(Some))))
            }
        });
        pages.map_ok(|items| stream::iter(items).map(Ok)).try_flatten()
    }
}
