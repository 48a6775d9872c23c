//! Supports `WATCH` as far as StackExchange.Redis needs it to release and extend a lock.
//!
//! That library watches the key, compares its value, and then sends a transaction with one command. A majority can decide
//! that like the script of any other lock: the command runs only if the key still has the watched value. The library does not
//! read the reply to `WATCH`, so a refused one must abort the transaction.

use bytes::Bytes;
use model::{Action, Condition, Contents, Hash, Key, Operation};
use service::Service;

use super::Session;
use super::transaction::{Transaction, transaction_aborted};
use crate::commands::{self, Command, DataCommand, KeyCommand, watch_refusal};
use crate::error::CommandError;
use crate::forwarding::invalid_response;
use crate::forwarding::wire::Mode;
use crate::reply::Reply;

/// The result of a connection's `WATCH`. `EXEC`, `DISCARD` and `UNWATCH` end it.
pub(super) enum Watch {
    /// The key, and the hash of the version that this node had.
    Lock(Key, Hash),
    Refused,
}

impl<S: Service> Session<S> {
    /// The caller records a failure, because `WATCH` can also fail before it gets here.
    pub(super) async fn begin_watch(&mut self, key: Key) -> Result<(), CommandError> {
        match &self.watch {
            None => {}
            Some(Watch::Lock(watched, _)) if *watched == key => return Ok(()),
            Some(_) => return Err(watch_refusal()),
        }
        let (_, hash) = self.read_lock(key.clone()).await?.ok_or_else(watch_refusal)?;
        self.watch = Some(Watch::Lock(key, hash));
        Ok(())
    }

    /// Returns the owner and the version of a lock, or `None` if the key has no string with a TTL.
    async fn read_lock(&mut self, key: Key) -> Result<Option<(Bytes, Hash)>, CommandError> {
        let outcome = self.keyspace()?.apply(key, Action::Read.into()).await?;
        if outcome.previous_ttl.is_none() {
            return Ok(None);
        }
        let Some(value) = outcome.previous else { return Ok(None) };
        let Contents::Plain { bytes, .. } = value.contents else { return Ok(None) };
        Ok(Some((bytes, value.hash)))
    }

    pub(super) async fn exec_watched(
        &mut self,
        watch: Watch,
        transaction: Transaction,
    ) -> Result<Reply, CommandError> {
        let Watch::Lock(key, hash) = watch else { return Err(transaction_aborted(" a refused WATCH.")) };
        let (name, action) = self.lock_command(&key, transaction).ok_or_else(|| {
            transaction_aborted(
                ": after WATCH, a transaction can only have one DEL, UNLINK or EXPIRE of the watched key",
            )
        })?;
        // If this node still has the same version, the client has read no other one in between.
        let Some((owner, _)) = self.read_lock(key).await?.filter(|(_, current)| *current == hash) else {
            return Ok(Reply::NullArray);
        };
        let request = match action {
            Action::UpdateTtl(Some(ttl)) => commands::extend_request(name, owner, ttl),
            _ => commands::release_request(name, owner),
        };
        let reply = if self.forwarding.is_some() {
            self.forward(Mode::Pipeline, vec![request], true).await?.pop().ok_or_else(invalid_response)?
        } else {
            let (_, spec) = commands::look_up(&request)?;
            self.run(spec.translate(request, &self.database)?).await?
        };
        match reply {
            Reply::Error(error) => Err(error),
            Reply::Integer(0) => Ok(Reply::NullArray),
            reply => Ok(Reply::Array(vec![reply])),
        }
    }

    /// Returns the client's name for `key` and the action on it, if the transaction does nothing but delete it or set its TTL.
    fn lock_command(&self, key: &Key, transaction: Transaction) -> Option<(Bytes, Action)> {
        let [(spec, arguments)] = <[_; 1]>::try_from(transaction.requests).ok()?;
        let name = arguments.get(1)?.clone();
        let Ok(Command::Data(DataCommand::Key(KeyCommand { key: target, operation, .. }))) =
            spec.translate(arguments, &self.database)
        else {
            return None;
        };
        let Operation { action, condition, .. } = operation;
        let is_supported = target == *key
            && matches!(spec.name, "del" | "unlink" | "expire" | "pexpire" | "expireat" | "pexpireat")
            && (condition == Condition::Always || condition == Condition::All(Vec::new()));
        is_supported.then_some((name, action))
    }
}
