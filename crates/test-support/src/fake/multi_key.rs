//! Listings, range deletes and batches for the fake service, implemented as linear scans.

use api::history::RangeDeleteOutcome;
use api::{KeyRange, Show};
use model::Key;
use service::{
    BatchGetResponse, BatchOperation, BatchOutcome, BatchOutcomes, BatchRequest, DataService, ListItem,
    ListPage, ListRequest, ListRow, ReadOptions, ServiceError,
};

use super::FakeService;

impl FakeService {
    /// Returns the keys in `range` that have a value.
    pub fn live_keys_in(&self, range: &KeyRange) -> Vec<Vec<u8>> {
        let state = self.state.lock().unwrap();
        let is_in_range = |key: &Vec<u8>| {
            key.starts_with(&range.prefix)
                && range.start.as_ref().is_none_or(|start| key >= start)
                && range.end.as_ref().is_none_or(|end| key < end)
        };
        let live = state.entries.iter().filter(|(key, siblings)| !siblings.is_empty() && is_in_range(key));
        live.map(|(key, _)| key.clone()).collect()
    }

    pub fn list_page(&self, request: &ListRequest) -> ListPage {
        let mut keys = self.live_keys_in(&request.range);
        if request.reverse {
            keys.reverse();
        }
        let (mut page, mut last_key) = (ListPage::default(), None);
        for key_bytes in keys {
            let row = self.list_row(&key_bytes, request);
            // Consecutive keys with the same common prefix produce only one row.
            if page.rows.last() == Some(&row) {
                continue;
            }
            if page.rows.len() == request.limit {
                // A forward listing resumes at the first key that was not returned. A reverse listing resumes
                // below the last key that was returned.
                page.next_page_key = if request.reverse { last_key } else { Key::new(key_bytes).ok() };
                break;
            }
            last_key = match &row {
                ListRow::Key(key, _) | ListRow::CommonPrefix(key) => Some(key.clone()),
            };
            page.rows.push(row);
        }
        page
    }

    fn list_row(&self, key_bytes: &[u8], request: &ListRequest) -> ListRow {
        let (prefix_len, delimiter) = (request.range.prefix.len(), &request.delimiter);
        let offset = (prefix_len..key_bytes.len())
            .find(|offset| !delimiter.is_empty() && key_bytes[*offset..].starts_with(delimiter));
        if let Some(offset) = offset {
            return ListRow::CommonPrefix(Key::new(key_bytes[..offset + delimiter.len()].to_vec()).unwrap());
        }
        let siblings = self.state.lock().unwrap().entries[key_bytes].clone();
        // The first sibling is the newest, which is the value that a plain GET returns.
        let newest_sibling = &siblings[0];
        let item = (request.show != Show::Keys).then(|| ListItem {
            size: newest_sibling.value.len() as u64,
            value: (request.show == Show::Values).then(|| newest_sibling.value.clone()),
            etag: newest_sibling.etag.clone(),
            content_type: newest_sibling.content_type.clone(),
            dot: newest_sibling.dot,
            sibling_count: siblings.len(),
            expires_ms: newest_sibling.expires_ms,
        });
        ListRow::Key(Key::new(key_bytes.to_vec()).unwrap(), item)
    }

    pub async fn apply_range_delete(
        &self,
        range: &KeyRange,
        limit: u64,
    ) -> Result<RangeDeleteOutcome, ServiceError> {
        let keys = self.live_keys_in(range);
        let limit = usize::try_from(limit).unwrap_or(usize::MAX);
        let next = keys.get(limit).map(|next| Key::new(next.clone()).unwrap());
        let deleted: Vec<_> = keys.into_iter().take(limit).collect();
        for key in &deleted {
            self.state.lock().unwrap().entries.get_mut(key).unwrap().clear();
        }
        Ok(RangeDeleteOutcome { keys: deleted.len() as u64, next, undo: None })
    }

    pub async fn apply_batch(&self, request: BatchRequest) -> BatchOutcomes {
        let mut outcomes = Vec::new();
        let write_error = self.state.lock().unwrap().batch_write_error.clone();
        // Writes are applied even if they then report the injected error.
        let inject_write_error = |outcome| write_error.clone().map_or(Ok(outcome), Err);
        for operation in request.operations {
            outcomes.push(match operation {
                BatchOperation::Put(request) => {
                    self.put(request).await.map(BatchOutcome::Put).and_then(inject_write_error)
                }
                BatchOperation::Delete(request) => {
                    self.delete(request).await.map(BatchOutcome::Delete).and_then(inject_write_error)
                }
                BatchOperation::Update(request) => {
                    self.start_update(request).await.map(|pending| BatchOutcome::Update(pending.response))
                }
                BatchOperation::Get(key, _) => self.get(key, ReadOptions::default()).await.map(|read| {
                    let Some(read) = read else { return BatchOutcome::Get(BatchGetResponse::default()) };
                    BatchOutcome::Get(BatchGetResponse {
                        winner: read.siblings.into_iter().next(),
                        sibling_count: read.sibling_count,
                        context: read.context,
                    })
                }),
            });
        }
        outcomes
    }
}
