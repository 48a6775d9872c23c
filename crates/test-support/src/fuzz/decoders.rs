//! Fuzzes the decoders of data that comes from a peer, a client or a possibly damaged disk.

use std::sync::Arc;

use bytes::Bytes;
use gossip::bootstrap::{JoinRequest, JoinResponse};
use gossip::meta::Meta;
use gossip::quorum::DigestCheck;
use gossip::repair::session::SessionFrame;
use gossip::repair::session::packed::records::RecordFrame;
use gossip::repair::session::packed::unpack_data;
use gossip::wire::{self, Frame};
use model::{
    ClientContext, ClusterId, ContextTokenKey, DigestKey, ExportFormatError, ExportItem, ExportReader, Key,
    context_token, stored,
};
use storage::{GcBounds, MemoryEngine, Store};

/// The input formats. The first byte of an input is an index into this list, and the remaining bytes are
/// decoded in that format.
///
/// `"record"` is a member's persisted metadata, `"token"` is a client's context token, and `"alike"` is the
/// digest check of a quorum read.
pub const INPUT_KINDS: [&str; 8] =
    ["frame", "join-request", "join-answer", "record", "entry", "token", "alike", "export"];

/// Decodes a data frame in both of its formats. A record frame that is accepted must load completely.
fn check_data_frame(data: &Bytes) {
    let _ = unpack_data(data.clone());
    let store =
        Store::open(Arc::new(MemoryEngine::new()), DigestKey([7; 32]), GcBounds::default(), &mut |_| {})
            .unwrap();
    if let Ok(Some(frame)) = RecordFrame::unpack(data, &store) {
        assert_eq!(store.load_records(&frame.batch).unwrap().changed.len(), frame.batch.len());
        assert_eq!(frame.batch.len(), frame.into_items().unwrap().len());
    }
}

/// The fuzz target `decoders`. Asserts that the input is either rejected, or decodes to a value that is
/// unchanged after it is encoded and decoded again.
pub fn decoders(data: &[u8]) {
    let Some((kind, bytes)) = data.split_first() else { return };
    match INPUT_KINDS.get(usize::from(*kind)).copied() {
        Some("frame") => {
            let Ok(frame) = wire::decode(bytes) else { return };
            // The re-encoded frame may be longer than the input and exceed the size limit. No node would send
            // such a frame, so it is skipped.
            let Ok(encoded) = wire::encode(&frame) else { return };
            assert_eq!(wire::decode(&encoded).as_ref(), Ok(&frame));
            if let Frame::Session { body: SessionFrame::Data(data), .. } = frame {
                check_data_frame(&data);
            }
        }
        Some("join-request") => {
            let Ok(request) = JoinRequest::decode(bytes) else { return };
            assert_eq!(JoinRequest::decode(&request.encode()).as_ref(), Ok(&request));
        }
        Some("join-answer") => {
            let Ok(response) = JoinResponse::decode(bytes) else { return };
            assert_eq!(JoinResponse::decode(&response.encode()).as_ref(), Ok(&response));
        }
        Some("record") => {
            let Ok(meta) = Meta::decode(bytes) else { return };
            assert_eq!(Meta::decode(&meta.encode()).unwrap().encode(), meta.encode());
        }
        Some("entry") => {
            let Ok(entry) = stored::decode(bytes).or_else(|_| model::compact::decode(bytes)) else { return };
            assert_eq!(stored::decode(&stored::encode(&entry)).as_ref(), Ok(&entry));
            let mut compact = Vec::new();
            model::compact::encode_into(&entry, &mut compact);
            assert_eq!(model::compact::decode(&compact), Ok(entry));
        }
        Some("token") => {
            let Ok(text) = std::str::from_utf8(bytes) else { return };
            let (mac_key, cluster, key) = context_token_params();
            let Ok(client_context) = context_token::verify(&mac_key, &cluster, &key, text) else { return };
            assert_eq!(
                context_token::verify(&mac_key, &cluster, &key, &mint_context_token(&client_context))
                    .as_ref(),
                Ok(&client_context)
            );
        }
        Some("export") => {
            // The result must not depend on how the input is split into chunks.
            assert_eq!(read_export(bytes, bytes.len().max(1)), read_export(bytes, 7));
        }
        Some("alike") => {
            let Some(check) = DigestCheck::decode(bytes) else { return };
            assert_eq!(check.encode(), bytes);
        }
        _ => {}
    }
}

/// Feeds an export to a reader in chunks of `chunk_len` bytes. Returns the items that were read and the final
/// result.
fn read_export(bytes: &[u8], chunk_len: usize) -> (Vec<ExportItem>, Result<(), ExportFormatError>) {
    let (mut reader, mut items) = (ExportReader::default(), Vec::new());
    for chunk in bytes.chunks(chunk_len) {
        reader.feed(chunk);
        loop {
            match reader.read() {
                Ok(Some(item)) => items.push(item),
                Ok(None) => break,
                Err(error) => return (items, Err(error)),
            }
        }
    }
    (items, reader.finish())
}

/// Returns a context token that `decoders` accepts.
pub fn mint_context_token(client_context: &ClientContext) -> String {
    let (mac_key, cluster, key) = context_token_params();
    context_token::mint(&mac_key, &cluster, &key, client_context)
}

fn context_token_params() -> (ContextTokenKey, ClusterId, Key) {
    (ContextTokenKey::derive(&DigestKey([3; 32])), ClusterId([1; 16]), Key::new("k").unwrap())
}
