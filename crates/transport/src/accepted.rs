//! One accepted connection, from its first frame to its end.

use std::collections::BTreeMap;
use std::io::Write;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::StreamExt;
use gossip::driver::connections::Connection;
use model::{NodeId, WriterId};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};
use tokio_util::codec::{FramedRead, LengthDelimitedCodec};
use tokio_util::sync::CancellationToken;

use crate::counters::{Bad, add, add_many};
use crate::datagrams::plain;
use crate::hello::{Answer, Asks, First, Hello, PRELUDE_BYTES, Purpose, Refusal, RefusalCode, Welcome};
use crate::incoming::{DriverGone, Incoming, JoinReply, Loss, Way};
use crate::questions::{self, Answerer};
use crate::secured::{Moving, Proof, Reader, Secured, TLS_FIRST_BYTE, TlsError, Writer, accept};
use crate::shared::{Incarnation, Shared, lock};
use crate::stream::{Patient, Progress, Read, classify, codec, write_beat, write_frames};
use crate::writer::Closer;

struct Accepted {
    shared: Arc<Shared>,
    remote: SocketAddr,
    reader: FramedRead<Patient<Reader>, LengthDelimitedCodec>,
    writer: Writer,
    proof: Proof,
}

/// Serves the connection until it ends.
pub(super) async fn serve(shared: Arc<Shared>, stream: TcpStream, remote: SocketAddr, place: Place) {
    if stream.set_nodelay(true).is_err() {
        return;
    }
    let serving = async {
        let Secured { reader, writer, proof } = secure(&shared, stream, remote).await?;
        let limits = &shared.limits;
        let reader = Patient::new(reader, limits.silence_max);
        let reader = FramedRead::new(reader, codec(limits.first_bytes_max()));
        let mut accepted = Accepted { shared: Arc::clone(&shared), remote, reader, writer, proof };
        let asker = accepted.begin(place).await?;
        Some((accepted, asker))
    };
    let asked = tokio::select! {
        biased;
        asked = serving => asked,
        () = shared.stop.cancelled() => None,
    };
    if let Some((accepted, asker)) = asked {
        accepted.answer_elsewhere(asker);
    }
}

/// A peer that was welcomed and will ask questions.
struct Asker {
    peer: NodeId,
    present: Arc<Incarnation>,
    answerer: Answerer,
    place: Place,
}

/// Has the caller prove itself, where this node asks for that.
async fn secure(shared: &Shared, stream: TcpStream, remote: SocketAddr) -> Option<Secured> {
    let keys = shared.keys();
    match timeout(shared.limits.hello_time_max, accept(keys.as_deref(), stream)).await {
        Ok(Ok(secured)) => return Some(secured),
        Ok(Err(error)) => match TlsError::within(&error) {
            Some(TlsError { bad, what }) => {
                shared.bad(remote, bad, format_args!("a caller is refused: {what}"))
            }
            None => shared.bad(remote, Bad::Cut, format_args!("no TLS handshake: {error}")),
        },
        Err(_) => shared.bad(remote, Bad::HelloTimeout, "no TLS handshake in time"),
    }
    None
}

impl Accepted {
    async fn begin(&mut self, place: Place) -> Option<Asker> {
        let shared = Arc::clone(&self.shared);
        let first = tokio::select! {
            first = self.read_first() => first,
            () = shared.isolation.begun() => None,
            () = shared.closing.cancelled() => None,
        };
        let First { wire_min, wire_max, asks } = first?;
        if matches!(self.proof, Proof::Missing) {
            let what = "this node has a cluster secret, and the caller speaks without: give it the same with --secret-file";
            self.refuse(RefusalCode::Unproven, Some(Bad::Plain), what).await;
            return None;
        }
        let Some(wire) = shared.limits.common_wire(wire_min, wire_max) else {
            let limits = &shared.limits;
            let (ours_min, ours_max) = (limits.wire_min, limits.wire_max);
            let what = format!(
                "wire versions {wire_min} to {wire_max} were offered, this node speaks {ours_min} to {ours_max}"
            );
            self.refuse(RefusalCode::NoCommonVersion, Some(Bad::Version), what).await;
            return None;
        };
        match asks {
            Asks::Join(request) => self.join(request).await,
            Asks::Hello(purpose, body) => match Hello::decode(&body) {
                Ok(hello) => return self.hello(purpose, hello, wire, place).await,
                Err(error) => self.bad(Bad::FirstFrame, format!("the first frame {error}")),
            },
        }
        None
    }

    async fn read_first(&mut self) -> Option<First> {
        let limits = &self.shared.limits;
        let frame = match timeout(limits.hello_time_max, self.reader.next()).await {
            Ok(Some(Ok(frame))) => frame,
            // Somebody looked whether the port is open.
            Ok(None) => return None,
            Ok(Some(Err(_))) if self.is_tls() => {
                let what = "the caller has a cluster secret, and this node has none: give it the same with --secret-file";
                self.refuse(RefusalCode::Unproven, Some(Bad::Encrypted), what).await;
                return None;
            }
            Ok(Some(Err(error))) => {
                if let (_, Some(bad)) = classify(&error) {
                    self.bad(bad, format!("the first frame cannot be read: {error}"));
                }
                return None;
            }
            Err(_) => {
                self.bad(Bad::HelloTimeout, "no first frame in time");
                return None;
            }
        };
        match First::decode(frame.freeze(), limits.hello_bytes_max) {
            Ok(first) => Some(first),
            Err(error) => {
                self.bad(Bad::FirstFrame, format!("the first frame {error}"));
                None
            }
        }
    }

    /// Whether what could not be read as a frame is TLS, which this node does not speak.
    fn is_tls(&self) -> bool {
        matches!(self.proof, Proof::NotAsked) && self.reader.read_buffer().first() == Some(&TLS_FIRST_BYTE)
    }

    /// One question, one answer, and the end.
    async fn join(&mut self, request: Bytes) {
        add(&self.shared.counters.joins);
        let (reply, answered) = JoinReply::new();
        let asked = Incoming::JoinAsked { request, remote: self.remote, reply };
        let shared = Arc::clone(&self.shared);
        let answer = async {
            shared.tell(asked).await.ok()?;
            answered.await.ok()
        };
        let answer = timeout(shared.limits.join_time_max, answer);
        let answer = tokio::select! {
            answer = shared.isolation.unless(answer) => answer,
            () = ended(&mut self.reader) => None,
        };
        let Some(answer) = answer else { return };
        match answer {
            Ok(Some(answer)) if answer.len() <= shared.limits.frame_bytes_max => {
                self.answer(Answer::Joined(answer)).await;
            }
            _ => {
                self.refuse(RefusalCode::NotReady, None, "this node cannot answer now, try again later").await
            }
        }
    }

    async fn hello(&mut self, purpose: Purpose, hello: Hello, wire: u16, mut place: Place) -> Option<Asker> {
        let answerer = self.shared.answerer.get().cloned();
        let present = self.shared.present().filter(|_| purpose == Purpose::Frames || answerer.is_some());
        let Some(present) = present else {
            let reason = "this node is not ready yet: it starts, stops or joins";
            self.refuse(RefusalCode::NotReady, None, reason).await;
            return None;
        };
        if let Some((code, bad, reason)) = objection(&present, &hello) {
            self.refuse(code, bad, reason).await;
            return None;
        }
        if !self.shared.speaks_for(&self.proof, hello.from) {
            let what = format!("the caller's certificate does not name node {}", hello.from);
            self.refuse(RefusalCode::Unproven, Some(Bad::Certificate), what).await;
            return None;
        }
        if let Some(address) = self.shared.other_incarnation(&present.identity, &hello).await {
            let what = format!("{} runs already, at {address}, and is a member there", hello.name);
            self.refuse(RefusalCode::RunsAlready, None, what).await;
            return None;
        }
        place.proven();
        let Some(answerer) = answerer.filter(|_| purpose == Purpose::Questions) else {
            self.take_frames(&present, hello, wire).await;
            return None;
        };
        let welcome = Welcome { from: present.identity.node, incarnation: present.identity.incarnation };
        let welcomed = self.answer(Answer::Welcome { wire, welcome }).await;
        welcomed.then_some(Asker { peer: hello.from, present, answerer, place })
    }

    /// On the answerer's runtime: what it reads for an answer never keeps a frame or a heartbeat waiting.
    fn answer_elsewhere(self, asker: Asker) {
        let Accepted { shared, reader, writer, proof, .. } = self;
        let Asker { peer, present, answerer, place } = asker;
        // Who asks before it is welcomed is told no more than by the end of the connection.
        let is_early = !reader.read_buffer().is_empty();
        let Some(stream) = Moving::new(reader.into_inner().into_inner(), writer).filter(|_| !is_early) else {
            return;
        };
        add(&shared.counters.accepted);
        let runtime = answerer.runtime().clone();
        shared.clone().spawn_on(&runtime, async move {
            let why = tokio::select! {
                why = questions::serve(&shared, &answerer, peer, stream) => why,
                why = shared.withdrawn(&proof) => why,
                () = present.ends.cancelled() => Loss::OwnIncarnation,
                () = shared.isolation.begun() => Loss::Isolated,
                () = shared.closing.cancelled() => Loss::Stopping,
            };
            drop(place);
            tracing::debug!(%peer, "a peer's questions ended: {why}");
        });
    }

    /// Takes the peer's frames until the connection ends.
    async fn take_frames(&mut self, present: &Incarnation, hello: Hello, wire: u16) {
        let shared = Arc::clone(&self.shared);
        let closer = Closer::new(&present.ends);
        let (link, before) = shared.links.take_place(&hello, self.remote, closer);
        let _leaving = shared.links.leave_later(&link);
        if let Some(peer) = shared.peer(hello.from) {
            peer.has_come(&link.address);
            peer.give_way(&shared, link.connection());
        }
        if let Some(before) = before {
            before.done().await;
        }
        if link.closer.is_closed() {
            // Yet another connection of this peer has taken its place meanwhile.
            return;
        }
        // Without a driver nobody needs to be told, and all is about to stop.
        let _ = self.linked(&link, present, hello, wire).await;
    }

    /// Welcomes the peer, receives, and tells the driver of the end.
    async fn linked(
        &mut self,
        link: &Link,
        present: &Incarnation,
        hello: Hello,
        wire: u16,
    ) -> Result<(), DriverGone> {
        let welcome = Welcome { from: present.identity.node, incarnation: present.identity.incarnation };
        if !self.answer(Answer::Welcome { wire, welcome }).await {
            return Ok(());
        }
        add(&self.shared.counters.accepted);
        let (peer, incarnation, remote) = (hello.from, hello.incarnation, self.remote);
        let (name, contact) = (hello.name, hello.contact);
        let begun = Incoming::Accepted { peer, incarnation, name, contact, wire, remote };
        let why = self.receive(link, begun).await;
        tracing::debug!(%peer, %remote, "a peer's connection ended: {why}");
        self.shared
            .tell(Incoming::Disconnected { peer, incarnation: Some(incarnation), way: Way::In, why })
            .await
    }

    /// Tells the driver of the connection, then of its frames, until it ends.
    async fn receive(&mut self, link: &Link, begun: Incoming) -> Loss {
        let Accepted { shared, remote, reader, writer, proof } = self;
        reader.decoder_mut().set_max_frame_length(shared.limits.frame_bytes_max);
        let receiving = async {
            match shared.tell(begun).await {
                Ok(()) => read_frames(reader, shared, *remote, link).await,
                Err(DriverGone) => Loss::Stopping,
            }
        };
        let serving = async {
            tokio::select! {
                why = receiving => why,
                why = beat(writer, shared) => why,
                why = link.closer.ended() => why,
                why = shared.withdrawn(proof) => why,
                () = shared.closing.cancelled() => Loss::Stopping,
            }
        };
        shared.isolation.unless(serving).await.unwrap_or(Loss::Isolated)
    }

    fn bad(&self, bad: Bad, what: impl std::fmt::Display) {
        self.shared.bad(self.remote, bad, what);
    }

    async fn refuse(&mut self, code: RefusalCode, bad: Option<Bad>, reason: impl Into<String>) {
        let refusal = Refusal::new(code, reason);
        if let Some(bad) = bad {
            self.bad(bad, &refusal.reason);
        }
        self.answer(Answer::Refused(refusal)).await;
    }

    /// Whether the answer could be written.
    async fn answer(&mut self, answer: Answer) -> bool {
        let limits = &self.shared.limits;
        let last = !matches!(answer, Answer::Welcome { .. });
        let Ok(bytes) = answer.encode(limits.wire_min, limits.wire_max) else { return false };
        debug_assert!(bytes.len() <= limits.frame_bytes_max + PRELUDE_BYTES);
        let stall_max = limits.answer_time_max();
        let written = write_frames(&mut self.writer, &[bytes], &mut BytesMut::new(), stall_max).await;
        if last {
            // TLS has a last word of its own, for which whoever reads nothing leaves no room. Failing here means that the other
            // side has gone, which is what is wanted.
            let _ = timeout(stall_max, self.writer.shutdown()).await;
        }
        written.is_ok()
    }
}

/// Why the caller is not taken, if it is not.
fn objection(present: &Incarnation, hello: &Hello) -> Option<(RefusalCode, Option<Bad>, String)> {
    let me = &present.identity;
    if hello.cluster != me.cluster {
        let reason =
            format!("node {:?} is of cluster {}, this one of {}", hello.name, hello.cluster, me.cluster);
        return Some((RefusalCode::WrongCluster, Some(Bad::Cluster), reason));
    }
    if hello.from == me.node {
        return Some((RefusalCode::Yourself, None, "this is the node itself".to_owned()));
    }
    if hello.to.is_some_and(|to| to != me.node) {
        let reason = format!("this is node {} ({:?})", me.node, me.name);
        return Some((RefusalCode::NotWhoYouMeant, Some(Bad::Target), reason));
    }
    None
}

/// Waits until the other side has gone, whatever it says until then.
async fn ended(reader: &mut FramedRead<Patient<Reader>, LengthDelimitedCodec>) {
    while let Some(Ok(_)) = reader.next().await {}
}

async fn read_frames(
    reader: &mut FramedRead<Patient<Reader>, LengthDelimitedCodec>,
    shared: &Shared,
    remote: SocketAddr,
    link: &Link,
) -> Loss {
    let mut progress = Progress::default();
    loop {
        let frame = match progress.next(reader).await {
            Read::Frame(frame) => frame,
            Read::Partial(bytes) => match shared.tell(Incoming::Receiving { peer: link.peer, bytes }).await {
                Ok(()) => continue,
                Err(DriverGone) => return Loss::Stopping,
            },
        };
        let frame = match frame {
            None => return Loss::Ended,
            Some(Ok(frame)) if frame.is_empty() => continue,
            Some(Ok(frame)) => frame.freeze(),
            Some(Err(error)) => {
                let (why, bad) = classify(&error);
                if let Some(bad) = bad {
                    shared.bad(remote, bad, format!("from node {}: {error}", link.peer));
                }
                return why;
            }
        };
        add(&shared.counters.frames_in);
        add_many(&shared.counters.bytes_in, frame.len());
        if let Err(DriverGone) = shared.handoff.frame(link.peer, link.incarnation, frame).await {
            return Loss::Stopping;
        }
    }
}

/// Says now and then that this side is alive.
async fn beat(writer: &mut Writer, shared: &Shared) -> Loss {
    loop {
        sleep(shared.limits.beat_every).await;
        if write_beat(writer, shared.limits.write_time_max).await.is_err() {
            return Loss::Broken;
        }
    }
}

// Accepting connections, within limits on how many.

/// Pause after a failure to accept, so that a lack of file handles does not become a busy loop.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Accepts until the transport is stopping.
pub(super) async fn run(listener: TcpListener, shared: Arc<Shared>) {
    let places = Places::new(&shared);
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = shared.closing.cancelled() => return,
        };
        let (stream, remote) = match accepted {
            Ok((stream, remote)) => (stream, plain(remote)),
            Err(error) => {
                add(&shared.counters.accept_errors);
                tracing::warn!("cannot accept a connection: {error}");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        if shared.isolation.holds() {
            continue;
        }
        match places.take(remote.ip()) {
            Some(place) => {
                shared.spawn(serve(Arc::clone(&shared), stream, remote, place));
            }
            None => refuse(&shared, stream, remote),
        }
    }
}

/// Says at once, without waiting for anything, that there is no room.
fn refuse(shared: &Shared, stream: TcpStream, remote: SocketAddr) {
    shared.bad(remote, Bad::TooMany, "too many connections");
    if shared.keys().is_some() {
        // Whoever speaks TLS could not read it; that the connection is closed says the same.
        return;
    }
    let refusal = Refusal::new(RefusalCode::TooMany, "too many connections, try again later");
    let limits = &shared.limits;
    let Ok(answer) = Answer::Refused(refusal).encode(limits.wire_min, limits.wire_max) else { return };
    let mut framed = Vec::with_capacity(answer.len() + 4);
    framed.put_u32(u32::try_from(answer.len()).unwrap_or(0));
    framed.put_slice(&answer);
    if let Ok(mut stream) = stream.into_std() {
        // A caller that does not get this sees its connection closed, which says the same.
        let _ = stream.write(&framed);
    }
}

/// How many connections there are: in all, and of each address before it said who it is.
#[derive(Debug)]
struct Places {
    all: Arc<Semaphore>,
    unproven: Arc<Mutex<BTreeMap<IpAddr, usize>>>,
    unproven_max: usize,
}

/// A place among the accepted connections, free again when dropped.
#[derive(Debug)]
pub(crate) struct Place {
    _one_of_all: OwnedSemaphorePermit,
    unproven: Option<Unproven>,
}

#[derive(Debug)]
struct Unproven {
    address: IpAddr,
    counts: Arc<Mutex<BTreeMap<IpAddr, usize>>>,
}

impl Places {
    fn new(shared: &Shared) -> Places {
        Places {
            all: Arc::new(Semaphore::new(shared.limits.accepted_max)),
            unproven: Arc::default(),
            unproven_max: shared.limits.unproven_per_address_max,
        }
    }

    fn take(&self, address: IpAddr) -> Option<Place> {
        let one_of_all = Arc::clone(&self.all).try_acquire_owned().ok()?;
        let mut counts = lock(&self.unproven);
        let count = counts.entry(address).or_insert(0);
        if *count >= self.unproven_max {
            return None;
        }
        *count += 1;
        let unproven = Unproven { address, counts: Arc::clone(&self.unproven) };
        Some(Place { _one_of_all: one_of_all, unproven: Some(unproven) })
    }
}

impl Place {
    /// The other side has said who it is, and is no longer limited by its address.
    fn proven(&mut self) {
        self.unproven = None;
    }
}

impl Drop for Unproven {
    fn drop(&mut self) {
        let mut counts = lock(&self.counts);
        if let Some(count) = counts.get_mut(&self.address) {
            *count = count.saturating_sub(1);
            if *count == 0 {
                counts.remove(&self.address);
            }
        }
    }
}

// The accepted connections, at most one for each peer.

/// Which connection is each peer's present one.
#[derive(Debug, Default)]
pub(super) struct Links {
    links: Mutex<BTreeMap<NodeId, Arc<Link>>>,
}

/// One accepted connection.
#[derive(Debug)]
pub(super) struct Link {
    pub peer: NodeId,
    pub incarnation: WriterId,
    pub remote: SocketAddr,
    /// Where the peer says that it is reached.
    pub address: String,
    pub closer: Closer,
    /// Cancelled once the driver has been told of this connection's end.
    done: CancellationToken,
}

impl Links {
    /// Makes a connection its peer's present one. Hands back the one before, which has been told to
    /// end: wait for [`Link::done`] before the driver hears of the new one, so that frames of two
    /// connections never mix.
    pub(super) fn take_place(
        &self,
        hello: &Hello,
        remote: SocketAddr,
        closer: Closer,
    ) -> (Arc<Link>, Option<Arc<Link>>) {
        let (peer, incarnation, address) = (hello.from, hello.incarnation, hello.contact.gossip.clone());
        let link =
            Arc::new(Link { peer, incarnation, remote, address, closer, done: CancellationToken::new() });
        let before = lock(&self.links).insert(peer, Arc::clone(&link));
        if let Some(before) = &before {
            before.give_way(link.connection());
        }
        (link, before)
    }

    /// Forgets a connection when the guard is dropped, whatever ended it.
    pub(super) fn leave_later<'a>(&'a self, link: &'a Arc<Link>) -> Leaving<'a> {
        Leaving { links: self, link }
    }

    /// Where the peer's connection comes from.
    pub(super) fn remote(&self, peer: NodeId) -> Option<SocketAddr> {
        lock(&self.links).get(&peer).map(|link| link.remote)
    }

    /// The incarnation that the peer's connection is of, and where that one is reached.
    pub(super) fn incarnation(&self, peer: NodeId) -> Option<(WriterId, String)> {
        lock(&self.links).get(&peer).map(|link| (link.incarnation, link.address.clone()))
    }

    pub(super) fn close(&self, peer: NodeId, why: Loss) {
        if let Some(link) = lock(&self.links).get(&peer) {
            link.closer.close(why);
        }
    }

    pub(super) fn close_all(&self, why: Loss) {
        lock(&self.links).values().for_each(|link| link.closer.close(why));
    }

    /// Ends the peer's connection if it gives way to this one.
    pub(super) fn give_way(&self, peer: NodeId, next: Connection) {
        if let Some(link) = lock(&self.links).get(&peer) {
            link.give_way(next);
        }
    }
}

/// Forgets an accepted connection when dropped, and lets the one that takes its place begin.
#[derive(Debug)]
pub(crate) struct Leaving<'a> {
    links: &'a Links,
    link: &'a Arc<Link>,
}

impl Drop for Leaving<'_> {
    fn drop(&mut self) {
        let mut links = lock(&self.links.links);
        if links.get(&self.link.peer).is_some_and(|present| Arc::ptr_eq(present, self.link)) {
            links.remove(&self.link.peer);
        }
        self.link.done.cancel();
    }
}

impl Link {
    pub(super) fn connection(&self) -> Connection {
        Connection { dialed: false, incarnation: self.incarnation }
    }

    fn give_way(&self, next: Connection) {
        if let Some(why) = self.connection().superseded_by(next) {
            self.closer.close(why.into());
        }
    }

    /// Waits until the driver has been told of this connection's end.
    pub(super) async fn done(&self) {
        self.done.cancelled().await;
    }
}
