//! What the fuzz target `decoders` runs, and the ordinary tests on its seeds: any bytes, as a peer may send them, a client,
//! or a disk that was damaged. Panics where something does not hold.
//!
//! It stands by itself, for `fuzz/` takes it in without the rest of these tests.

use gossip::bootstrap::{JoinRequest, JoinResponse};
use gossip::meta::Meta;
use gossip::quorum::DigestCheck;
use gossip::wire;
use model::{
    ClientContext, ClusterId, ContextTokenKey, DigestKey, ExportFormatError, ExportItem, ExportReader, Key,
    context_token, stored,
};

/// What the first byte of an input stands for: what the others are to be decoded as.
pub const INPUT_KINDS: [&str; 8] =
    ["frame", "join-request", "join-answer", "record", "entry", "token", "alike", "export"];

/// Any bytes: they are refused, or they are something of which the bytes say the same again.
pub fn decoders(data: &[u8]) {
    let Some((kind, bytes)) = data.split_first() else { return };
    match INPUT_KINDS.get(usize::from(*kind)).copied() {
        Some("frame") => {
            let Ok(frame) = wire::decode(bytes) else { return };
            // One that is longer in our own words is not sent by anybody.
            let Ok(encoded) = wire::encode(&frame) else { return };
            assert_eq!(wire::decode(&encoded).as_ref(), Ok(&frame));
            assert_eq!(wire::encode(&frame.into_unpacked()), Ok(encoded));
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
            let Ok(entry) = stored::decode(bytes) else { return };
            assert_eq!(stored::decode(&stored::encode(&entry)).as_ref(), Ok(&entry));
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
            // However it comes, it says the same.
            assert_eq!(read_export(bytes, bytes.len().max(1)), read_export(bytes, 7));
        }
        Some("alike") => {
            let Some(check) = DigestCheck::decode(bytes) else { return };
            assert_eq!(check.encode(), bytes);
        }
        _ => {}
    }
}

/// What of an export can be read, and what is wrong with it, if it comes in pieces of this length.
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

/// A token that `decoders` opens.
pub fn mint_context_token(client_context: &ClientContext) -> String {
    let (mac_key, cluster, key) = context_token_params();
    context_token::mint(&mac_key, &cluster, &key, client_context)
}

fn context_token_params() -> (ContextTokenKey, ClusterId, Key) {
    (ContextTokenKey::derive(&DigestKey([3; 32])), ClusterId([1; 16]), Key::new("k").unwrap())
}
