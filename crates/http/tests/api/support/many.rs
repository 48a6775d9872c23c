//! What the service in memory does with many keys at once: by looking at each.

use api::{KeyRange, RangeDeleted, Show};
use http_api::{
    BatchRequest, Got, ListItem, ListPage, ListRequest, ListRow, Operation, Outcome, Outcomes, ReadOptions,
    Service, ServiceError,
};
use model::Key;

use super::Fake;

impl Fake {
    /// The live keys of a range.
    pub fn within(&self, range: &KeyRange) -> Vec<Vec<u8>> {
        let state = self.state.lock().unwrap();
        let is_within = |key: &Vec<u8>| {
            key.starts_with(&range.prefix)
                && range.start.as_ref().is_none_or(|start| key >= start)
                && range.end.as_ref().is_none_or(|end| key < end)
        };
        let live = state.entries.iter().filter(|(key, siblings)| !siblings.is_empty() && is_within(key));
        live.map(|(key, _)| key.clone()).collect()
    }

    pub fn listed(&self, request: &ListRequest) -> ListPage {
        let mut keys = self.within(&request.range);
        if request.reverse {
            keys.reverse();
        }
        let (mut page, mut last) = (ListPage::default(), None);
        for name in keys {
            let row = self.row(&name, request);
            if page.rows.last() == Some(&row) {
                continue;
            }
            if page.rows.len() == request.limit {
                page.next = if request.reverse { last } else { Key::new(name).ok() };
                break;
            }
            last = match &row {
                ListRow::Key(key, _) | ListRow::Folder(key) => Some(key.clone()),
            };
            page.rows.push(row);
        }
        page
    }

    fn row(&self, name: &[u8], request: &ListRequest) -> ListRow {
        let (from, delimiter) = (request.range.prefix.len(), &request.delimiter);
        let at = (from..name.len()).find(|at| !delimiter.is_empty() && name[*at..].starts_with(delimiter));
        if let Some(at) = at {
            return ListRow::Folder(Key::new(name[..at + delimiter.len()].to_vec()).unwrap());
        }
        let siblings = self.state.lock().unwrap().entries[name].clone();
        let winner = &siblings[0];
        let item = (request.show != Show::Keys).then(|| ListItem {
            size: winner.value.len() as u64,
            value: (request.show == Show::Values).then(|| winner.value.clone()),
            etag: winner.etag.clone(),
            content_type: winner.content_type.clone(),
            dot: winner.dot,
            siblings: siblings.len(),
            expires_ms: winner.expires_ms,
        });
        ListRow::Key(Key::new(name.to_vec()).unwrap(), item)
    }

    pub async fn range_deleted(&self, range: &KeyRange, limit: u64) -> Result<RangeDeleted, ServiceError> {
        let keys = self.within(range);
        let limit = usize::try_from(limit).unwrap_or(usize::MAX);
        let next = keys.get(limit).map(|next| Key::new(next.clone()).unwrap());
        let gone: Vec<_> = keys.into_iter().take(limit).collect();
        for key in &gone {
            self.state.lock().unwrap().entries.get_mut(key).unwrap().clear();
        }
        Ok(RangeDeleted { keys: gone.len() as u64, next })
    }

    pub async fn done(&self, request: BatchRequest) -> Outcomes {
        let mut outcomes = Vec::new();
        let fails = self.state.lock().unwrap().batch_fails.clone();
        let written = |outcome| fails.clone().map_or(Ok(outcome), Err);
        for operation in request.operations {
            outcomes.push(match operation {
                Operation::Put(request) => self.put(request).await.map(Outcome::Put).and_then(written),
                Operation::Delete(request) => {
                    self.delete(request).await.map(Outcome::Delete).and_then(written)
                }
                Operation::Get(key) => self.get(key, ReadOptions::default()).await.map(|read| {
                    let Some(read) = read else { return Outcome::Get(Got::default()) };
                    let siblings = read.siblings.len();
                    let context = read.context.filter(|_| siblings < 2);
                    Outcome::Get(Got { winner: read.siblings.into_iter().next(), siblings, context })
                }),
            });
        }
        outcomes
    }
}
