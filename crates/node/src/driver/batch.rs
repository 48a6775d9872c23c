//! Batches: one operation after the other, one wait for the disk, and one for other members.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::{StreamExt, stream};
use gossip::coordinator;
use gossip::driver::requests::WriteOp;
use http_api::{
    BatchGetResponse, BatchOperation, BatchOutcome, BatchOutcomes, BatchRequest, DeleteRequest, ServiceError,
};
use model::{Entry, Key};
use storage::Seq;

use super::listing::WRITES_AT_A_TIME;
use super::member::ActiveMember;
use super::quorum::Quorum;
use super::service::{NodeService, Taking, apply, failed, put, version};

/// What the values read in one batch may weigh together, in bytes: one of the greatest size.
const VALUES_BYTES_MAX: usize = 16 << 20;

/// Batches that are done at a time, whether or not their clients are still there. Others wait.
pub(super) const BATCHES_MAX: usize = 8;

/// Keys of all batches that wait for other members at a time.
pub(super) const COPIES_MAX: usize = 512;
/// ... and of one batch.
const COPIES_OF_A_BATCH: usize = 128;

/// How far a batch is.
#[derive(Default)]
struct Done {
    outcomes: BatchOutcomes,
    /// The places of those that have written, or rest on what was written, and their keys.
    writes: Vec<(usize, Key)>,
    /// What the last write of each key has made of its entry, and whether any has changed it.
    written: BTreeMap<Key, (Entry, bool)>,
    last: Option<Seq>,
    values_bytes: usize,
}

/// Writes that nobody has been told of. What is left when this is dropped is news.
struct Untold {
    member: Arc<ActiveMember>,
    written: BTreeMap<Key, (Entry, bool)>,
}

pub(super) async fn batch(
    service: &NodeService,
    request: BatchRequest,
) -> Result<BatchOutcomes, ServiceError> {
    let internal = |reason: String| ServiceError::Internal { reason };
    // Batches that wait for a hung disk keep their permits.
    if let Some(reason) =
        service.node_state.watchdog.hung().filter(|_| service.batches.available_permits() == 0)
    {
        return Err(ServiceError::NotReady { reason });
    }
    let place = Arc::clone(&service.batches).acquire_owned().await;
    let place = place.map_err(|error| internal(error.to_string()))?;
    let owned = service.clone();
    // A client that goes away must not leave it half done; nor may it leave more behind than there are places.
    let done = tokio::spawn(async move {
        let _place = place;
        all_done(&owned, request).await
    });
    let (mut done, copies) = done.await.map_err(|error| internal(error.to_string()))??;
    if let Some((quorum, untold)) = copies {
        done.copied(service, quorum, untold).await;
    }
    Ok(done.outcomes)
}

/// Does all operations. What others are to store, too, comes back with it.
async fn all_done(
    service: &NodeService,
    request: BatchRequest,
) -> Result<(Done, Option<(Quorum, Untold)>), ServiceError> {
    let BatchRequest { operations, w, timeout, trace } = request;
    let mut done = Done::default();
    if operations.iter().all(|operation| matches!(operation, BatchOperation::Get(_))) {
        let member = service.serving()?;
        for operation in operations {
            if let BatchOperation::Get(key) = operation {
                done.get(&member, &key).await;
                tokio::task::yield_now().await;
            }
        }
        return Ok((done, None));
    }
    let taker = service.taking()?;
    let member = &taker.0;
    let quorum = member.quorum(w, timeout, trace)?;
    let _under_way = member.writes.enter().ok_or_else(|| service.not_ready())?;
    for (operation, at) in operations.into_iter().zip(1..) {
        match operation {
            BatchOperation::Get(key) => done.get(member, &key).await,
            BatchOperation::Put(request) => {
                match service.node_state.space.admit(request.key.as_bytes().len() + request.value.len()) {
                    Ok(()) => done.write(&taker, BatchOperation::Put(request)).await,
                    Err(full) => done.outcomes.push(Err(full)),
                }
            }
            delete => done.write(&taker, delete).await,
        }
        if at % WRITES_AT_A_TIME == 0 {
            tokio::task::yield_now().await;
        }
    }
    let untold = done.durable(member, quorum).await;
    Ok((done, untold.filter(|_| !quorum.is_one()).map(|untold| (quorum, untold))))
}

impl Done {
    async fn get(&mut self, member: &ActiveMember, key: &Key) {
        let got = member.at_disk.run(|| got(member, key)).await.and_then(|got| {
            let bytes = got.winner.as_ref().map_or(0, |winner| winner.value.len());
            if self.values_bytes + bytes > VALUES_BYTES_MAX {
                return Err(ServiceError::ResponseTooLarge { limit_bytes: VALUES_BYTES_MAX });
            }
            self.values_bytes += bytes;
            Ok(BatchOutcome::Get(got))
        });
        self.outcomes.push(got);
    }

    async fn write(&mut self, taker: &Taking, operation: BatchOperation) {
        let outcome = match operation {
            BatchOperation::Put(request) => {
                let (key, context) = (request.key.clone(), request.context.clone());
                let conditions = request.options.conditions.clone();
                let applied = apply(taker, &key, context.as_deref(), &conditions, &put(request)).await;
                applied.map(|(created, updated)| {
                    let written = taker.0.written(&key, created, &updated.entry);
                    (key, updated, BatchOutcome::Put(written))
                })
            }
            BatchOperation::Delete(DeleteRequest { key, context, options }) => {
                let applied =
                    apply(taker, &key, context.as_deref(), &options.conditions, &WriteOp::Delete).await;
                applied.map(|(_, updated)| {
                    let deleted = taker.0.deleted(&key, &updated.entry);
                    (key, updated, BatchOutcome::Delete(deleted))
                })
            }
            BatchOperation::Get(key) => return self.get(&taker.0, &key).await,
        };
        let outcome = outcome.map(|(key, updated, outcome)| {
            self.writes.push((self.outcomes.len(), key.clone()));
            self.last = self.last.max(Some(updated.seq));
            let changed_before = self.written.get(&key).is_some_and(|(_, changed)| *changed);
            self.written.insert(key, (updated.entry, updated.changed || changed_before));
            outcome
        });
        self.outcomes.push(outcome);
    }

    /// Waits once for all writes, and gives them to be told to others. Where it fails none of them is acknowledged.
    async fn durable(&mut self, member: &Arc<ActiveMember>, quorum: Quorum) -> Option<Untold> {
        let seq = self.last?;
        let durable = match quorum.is_one() {
            true => member.durable(seq).await,
            // What is sent to others is on this node's disk, whenever its own clients are answered.
            false => member.flusher.wait_durable(seq).await,
        };
        if let Err(error) = durable {
            let error = member.write_failed(&error);
            self.fail(|_| Some(error.clone()));
            return None;
        }
        Some(Untold { member: Arc::clone(member), written: std::mem::take(&mut self.written) })
    }

    /// Waits until so many members store each key's entry as the last write has left it, which has seen all before it.
    async fn copied(&mut self, service: &NodeService, quorum: Quorum, mut untold: Untold) {
        let member = Arc::clone(&untold.member);
        // There is nothing to store of a delete that found nothing.
        let mut entries: Vec<(Key, Entry)> =
            untold.written.iter().map(|(key, (entry, _))| (key.clone(), entry.clone())).collect();
        entries.retain(|(_, entry)| !entry.is_blank());
        let member = &member;
        let stored = entries.into_iter().map(|(key, entry)| async move {
            let _place = service.copies.acquire().await;
            member.stored_by(quorum, key.clone(), entry).await.err().map(|error| (key, error))
        });
        let failed = stream::iter(stored).buffer_unordered(COPIES_OF_A_BATCH);
        let failed: BTreeMap<Key, ServiceError> = failed.filter_map(std::future::ready).collect().await;
        // They were told by that.
        untold.written.clear();
        self.fail(|key| failed.get(key).cloned());
    }

    /// Says of writes that they have failed.
    fn fail(&mut self, why: impl Fn(&Key) -> Option<ServiceError>) {
        for (at, key) in &self.writes {
            if let (Some(outcome), Some(error)) = (self.outcomes.get_mut(*at), why(key)) {
                *outcome = Err(error);
            }
        }
    }
}

impl Drop for Untold {
    fn drop(&mut self) {
        let written = std::mem::take(&mut self.written).into_iter();
        written.filter(|(_, (_, changed))| *changed).for_each(|(key, _)| self.member.news.tell(key));
    }
}

fn got(member: &ActiveMember, key: &Key) -> Result<BatchGetResponse, ServiceError> {
    let Some(entry) = member.store.get(key).map_err(|error| failed(&error))? else {
        return Ok(BatchGetResponse::default());
    };
    let time = member.expiry_time();
    let shown = coordinator::visible_siblings(&entry, time.now_ms);
    // No token covers what is not shown.
    let is_whole = shown.len() == entry.siblings().len() && shown.len() < 2;
    Ok(BatchGetResponse {
        winner: shown.last().map(|winner| version(winner, time)),
        siblings: shown.len(),
        context: is_whole.then(|| member.mint(key, &entry)),
    })
}
