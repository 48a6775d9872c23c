//! The history of the fake service. Every query finds one write, whose author and value are markup.

use std::time::Duration;

use api::history::{
    HistoryQuery, HistoryView, Purged, RecordedChange, RecordedValue, RecordedValues, RestoreRequest,
    Restored, UndoOffer, UndoRequest, Undone, ValuesQuery,
};
use api::{Content, KeyRange};
use service::{Author, HistoryFuture, HistoryService};

use super::FakeService;

impl HistoryService for FakeService {
    fn list_changes(&self, _: HistoryQuery, _: Duration) -> HistoryFuture<'_, HistoryView> {
        let content = Content { value: None, text: Some("<i>former".into()) };
        let old =
            vec![RecordedValue { content, size: 9, truncated: false, content_type: None, expires: None }];
        let change =
            RecordedChange { by: Some("<i>author".into()), keys: 1, old, ..RecordedChange::default() };
        Box::pin(async {
            Ok(HistoryView { changes: vec![change], complete: true, ..HistoryView::default() })
        })
    }

    fn undo(&self, _: UndoRequest, _: Author) -> HistoryFuture<'_, Undone> {
        Box::pin(async { Ok(Undone::default()) })
    }

    fn restore(&self, _: RestoreRequest, _: Author) -> HistoryFuture<'_, Restored> {
        Box::pin(async { Ok(Restored::default()) })
    }

    fn recorded_values(&self, _: ValuesQuery) -> HistoryFuture<'_, RecordedValues> {
        Box::pin(async { Ok(RecordedValues::default()) })
    }

    fn purge(&self, _: Vec<u8>, _: Author) -> HistoryFuture<'_, Purged> {
        Box::pin(async { Ok(Purged::default()) })
    }

    fn estimate_undo(&self, _: KeyRange, _: u64) -> HistoryFuture<'_, UndoOffer> {
        Box::pin(async { self.start_member_call().await.map(|()| UndoOffer::default()) })
    }
}
