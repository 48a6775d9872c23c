//! Reads and writes the keys of a bundle: `bundles/NAME/index` and `bundles/NAME/parts/ID/NUMBER`.

use api::reports::{index_key, is_name};
use bytes::Bytes;
use client::{
    BatchOptions, Client, Error, HowMany, KeyRange, Listing, Part, PutOptions, ReadOptions, Show, Tags,
    Update, UpdateOptions, Value,
};
use command::explain::error_message;
use futures_util::TryStreamExt;
use model::Key;

use crate::archive::PART_BYTES;
use crate::index::Fields;
use crate::publisher::{RequestError, Store};
use crate::record::RevisionId;

const REMOVALS_PER_BATCH: usize = 100;

#[derive(Clone)]
pub struct Remote {
    pub client: Client,
    pub bundle: String,
    /// The consistency level of reads and writes.
    pub level: HowMany,
}

fn request_error(error: Error, is_write: bool) -> RequestError {
    // A condition is computed again before each attempt, so it may then be met.
    let is_transient = match &error {
        Error::Problem(problem) => matches!(problem.status, 408 | 412 | 500 | 502..=504 | 507 | 508),
        error => matches!(error, Error::Unreachable { .. } | Error::Decode { .. } | Error::OutcomeUnknown(_)),
    };
    let is_unconfirmed = is_write && error.may_have_stored();
    RequestError { reason: error_message(error, is_write), is_transient, is_unconfirmed }
}

impl From<Error> for RequestError {
    fn from(error: Error) -> Self {
        request_error(error, false)
    }
}

fn permanent(reason: String) -> RequestError {
    RequestError { reason, is_transient: false, is_unconfirmed: false }
}

fn key(text: String) -> Result<Key, RequestError> {
    Key::new(text).map_err(|error| permanent(error.to_string()))
}

/// Returns the valid names that have keys below `bundles/` on one node.
pub async fn list_names(client: &Client) -> Result<Vec<String>, RequestError> {
    let listing = Listing {
        range: KeyRange::prefix(b"bundles/".as_slice()),
        delimiter: b"/".into(),
        show: Show::Keys,
        ..Listing::default()
    };
    let rows: Vec<_> = client.list_stream(&listing).try_collect().await?;
    let names = rows.iter().filter_map(|row| {
        str::from_utf8(row.name().as_bytes()).ok()?.strip_prefix("bundles/")?.strip_suffix('/')
    });
    Ok(names.filter(|name| is_name(name)).map(str::to_owned).collect())
}

impl Remote {
    pub fn index_key(&self) -> Result<Key, RequestError> {
        key(index_key(&self.bundle))
    }

    pub fn to_fields(&self, index: Option<&Value>) -> Result<Fields, RequestError> {
        let fields = index.map_or(Some(Fields::new()), Value::as_hash);
        fields.ok_or_else(|| permanent(format!("the key {} is not a hash", index_key(&self.bundle))))
    }

    fn parts_prefix(&self) -> String {
        format!("bundles/{}/parts/", self.bundle)
    }

    fn part_key(&self, id: RevisionId, number: usize) -> Result<Key, RequestError> {
        key(format!("{}{id}/{number}", self.parts_prefix()))
    }

    async fn read(&self, key: &Key) -> Result<Option<Value>, RequestError> {
        // Reads have no level for zones.
        let r = if self.level == HowMany::TwoZones {
            HowMany::Members(std::num::NonZeroU16::MIN.saturating_add(1))
        } else {
            self.level
        };
        Ok(self.client.get_with(key, &ReadOptions { r, ..ReadOptions::default() }).await?.value)
    }

    async fn set_field(
        &self,
        field: &str,
        value: &str,
        condition: UpdateOptions,
    ) -> Result<(), RequestError> {
        let update = Update::SetField { name: field.to_owned().into(), value: value.to_owned().into() };
        let options = UpdateOptions { w: self.level, ..condition };
        let result = self.client.update(&self.index_key()?, &update, &options).await;
        result.map(drop).map_err(|error| request_error(error, true))
    }
}

impl Store for Remote {
    fn uses_quorum(&self) -> bool {
        matches!(self.level, HowMany::Quorum | HowMany::All)
    }

    async fn read_index(&self) -> Result<Fields, RequestError> {
        self.to_fields(self.read(&self.index_key()?).await?.as_ref())
    }

    async fn read_part(&self, id: RevisionId, number: usize) -> Result<Bytes, RequestError> {
        match self.read(&self.part_key(id, number)?).await? {
            Some(value) if value.bytes.len() <= PART_BYTES => Ok(value.bytes),
            Some(_) => Err(permanent(format!("part {number} of {id} is too large"))),
            None => Err(permanent(format!("part {number} of {id} is missing"))),
        }
    }

    async fn write_part(&self, id: RevisionId, number: usize, bytes: &[u8]) -> Result<(), RequestError> {
        let options = PutOptions { w: self.level, ..PutOptions::default() };
        self.client.put_with(&self.part_key(id, number)?, bytes.to_vec(), &options).await?;
        Ok(())
    }

    async fn write_record(&self, field: &str, value: &str) -> Result<(), RequestError> {
        self.set_field(field, value, UpdateOptions::default()).await
    }

    async fn write_record_unless(
        &self,
        field: &str,
        value: &str,
        find_rival: impl Fn(&Fields) -> Option<RevisionId>,
    ) -> Result<Option<RevisionId>, RequestError> {
        let index = self.read(&self.index_key()?).await?;
        if let Some(rival) = find_rival(&self.to_fields(index.as_ref())?) {
            return Ok(Some(rival));
        }
        let condition = match index {
            Some(index) => {
                UpdateOptions { if_match: Some(Tags::These(vec![index.etag])), ..UpdateOptions::default() }
            }
            None => UpdateOptions { if_none_match: Some(Tags::Any), ..UpdateOptions::default() },
        };
        self.set_field(field, value, condition).await?;
        Ok(None)
    }

    async fn prune(
        &self,
        fields: &[Bytes],
        cutoff: RevisionId,
        spared: Option<RevisionId>,
    ) -> Result<(), RequestError> {
        let (key, prefix) = (self.index_key()?, self.parts_prefix());
        for fields in fields.chunks(REMOVALS_PER_BATCH) {
            let removals: Vec<_> = fields
                .iter()
                .map(|field| (key.clone(), Update::Remove(Part::Field(field.clone()))))
                .collect();
            for result in self.client.update_batch(&removals, BatchOptions::default()).await? {
                result.map_err(|problem| permanent(problem.detail))?;
            }
        }
        // The next publish deletes any parts that these requests leave.
        let mut start = None;
        for end in spared.into_iter().chain([cutoff]) {
            let range =
                KeyRange { start, end: Some(format!("{prefix}{end}").into()), prefix: prefix.clone().into() };
            let options = client::RangeDeleteOptions { undo: client::UndoMode::Off, ..Default::default() };
            self.client.delete_range(&range, &options).await?;
            // The tilde sorts after the number of every part.
            start = Some(format!("{prefix}{end}/~").into());
        }
        Ok(())
    }
}
