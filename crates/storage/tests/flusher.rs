//! Tests group commit: no acknowledged write is lost, and one flush serves many writers.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

use model::Key;
use storage::{Flusher, Seq, Space, Store, StoreError};

use crate::common::slow_engine::slow_store;
use crate::common::*;

fn wait_durable(flusher: &Flusher, seq: Seq) -> Result<(), StoreError> {
    let (sender, receiver) = mpsc::channel();
    flusher.on_durable(seq, Box::new(move |result| sender.send(result).unwrap()));
    receiver.recv_timeout(Duration::from_secs(20)).expect("the callback was never called")
}

/// Several threads write and wait for durability until the machine crashes at an arbitrary point.
#[test]
fn acknowledged_writes_survive_crash() {
    for round in 0..8_u64 {
        let (engine, store) = slow_store(Duration::from_micros(200));
        let flusher = Flusher::spawn(store.clone()).unwrap();
        let acknowledged: Mutex<BTreeSet<Key>> = Mutex::default();
        let clock = AtomicU64::new(1);
        let deadline = Instant::now() + Duration::from_secs(60);
        std::thread::scope(|scope| {
            for thread in 0..6 {
                let (store, flusher, acknowledged, clock) = (&store, &flusher, &acknowledged, &clock);
                scope.spawn(move || {
                    for i in (0..u64::MAX).take_while(|_| Instant::now() < deadline) {
                        let key = key(format!("{thread}/{i}"));
                        let time = clock.fetch_add(1, Ordering::Relaxed);
                        let write =
                            |entry| Ok::<_, ()>(Some(with_write(entry, dot(time, thread), Some(b"v"))));
                        let Ok(updated) = store.update(&key, write) else { return };
                        if wait_durable(flusher, updated.seq).is_err() {
                            return;
                        }
                        acknowledged.lock().unwrap().insert(key);
                    }
                });
            }
            std::thread::sleep(Duration::from_millis(15 + round * 5));
            while acknowledged.lock().unwrap().len() <= 20 && Instant::now() < deadline {
                std::thread::yield_now();
            }
            // Make the next flush fail. That stops the store, so no further write can be acknowledged.
            loop {
                assert!(Instant::now() < deadline, "the store has not stopped");
                engine.inner.fail_next_flush();
                if store.stop_reason().is_some() {
                    break;
                }
                std::thread::yield_now();
            }
        });
        drop(flusher);
        engine.inner.crash_keeping(round as usize);
        let store = open_store(engine);
        let acknowledged = acknowledged.into_inner().unwrap();
        assert!(acknowledged.len() > 20, "{}", acknowledged.len());
        for key in &acknowledged {
            assert!(store.get(key).unwrap().is_some(), "{key} was acknowledged and is lost");
        }
    }
}

#[test]
fn one_flush_serves_many_waiters() {
    let (engine, store) = slow_store(Duration::from_millis(20));
    let flusher = Flusher::spawn(store.clone()).unwrap();
    let (sender, receiver) = mpsc::channel();
    let started_at = Instant::now();
    for i in 0..200_u64 {
        let seq = put(&store, &key(i.to_be_bytes()), dot(i + 1, 1), b"v").seq;
        let sender = sender.clone();
        flusher.on_durable(seq, Box::new(move |result| sender.send(result).unwrap()));
    }
    for _ in 0..200 {
        receiver.recv_timeout(Duration::from_secs(20)).unwrap().unwrap();
    }
    let (_, flush_count) = engine.inner.call_counts();
    // Each flush takes 20 ms, which bounds their number to far fewer than one per write.
    assert!(flush_count <= 2 + started_at.elapsed().as_millis() as u64 / 20, "{flush_count}");
    assert!(flush_count < 100, "{flush_count}");
}

#[test]
fn flush_without_new_writes_is_a_no_op() {
    let (engine, store) = slow_store(Duration::ZERO);
    let seq = put(&store, &key("k"), dot(1, 1), b"v").seq;
    let flushes_at_open = 1;
    for _ in 0..5 {
        assert_eq!(store.flush().unwrap(), seq);
    }
    assert_eq!(engine.inner.call_counts().1, flushes_at_open + 1);
    let flusher = Flusher::spawn(store.clone()).unwrap();
    for _ in 0..5 {
        wait_durable(&flusher, seq).unwrap();
        wait_durable(&flusher, Seq(0)).unwrap();
    }
    drop(flusher);
    assert_eq!(engine.inner.call_counts().1, flushes_at_open + 1);
}

#[test]
fn flush_failure_reaches_all_waiters() {
    let (engine, store) = slow_store(Duration::from_millis(5));
    let flusher = Flusher::spawn(store.clone()).unwrap();
    engine.inner.fail_next_flush();
    let waiters: Vec<_> = (0..20_u64)
        .map(|i| put_unless_stopped(&store, i).map(|seq| flusher.wait_durable(seq)))
        .take_while(Option::is_some)
        .flatten()
        .collect();
    assert!(!waiters.is_empty());
    for future in waiters {
        assert!(matches!(block_on(future), Err(StoreError::Stopped(_))));
    }
    assert!(matches!(wait_durable(&flusher, store.last_seq()), Err(StoreError::Stopped(_))));
}

fn put_unless_stopped(store: &Store, i: u64) -> Option<Seq> {
    let write = |entry| Ok::<_, ()>(Some(with_write(entry, dot(i + 1, 1), Some(b"v"))));
    store.update(&key(i.to_be_bytes()), write).ok().map(|updated| updated.seq)
}

/// Blocks on a future that another thread completes.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    struct Unpark(std::thread::Thread);
    impl std::task::Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let waker = Arc::new(Unpark(std::thread::current())).into();
    let mut future = std::pin::pin!(future);
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        assert!(Instant::now() < deadline, "the future never completed");
        match future.as_mut().poll(&mut std::task::Context::from_waker(&waker)) {
            std::task::Poll::Ready(value) => return value,
            std::task::Poll::Pending => std::thread::park_timeout(Duration::from_secs(1)),
        }
    }
}

#[test]
fn rejects_unassigned_sequence_number() {
    let (_, store) = slow_store(Duration::ZERO);
    let flusher = Flusher::spawn(store.clone()).unwrap();
    assert!(matches!(wait_durable(&flusher, Seq(1)), Err(StoreError::UnknownSeq(Seq(1)))));
}

#[test]
fn panicking_waiter_does_not_affect_others() {
    let (_, store) = slow_store(Duration::from_millis(10));
    let flusher = Flusher::spawn(store.clone()).unwrap();
    let first = put(&store, &key("a"), dot(1, 1), b"v").seq;
    let second = put(&store, &key("b"), dot(2, 1), b"v").seq;
    flusher.on_durable(first, Box::new(|_| panic!("on purpose")));
    wait_durable(&flusher, second).unwrap();
    let third = put(&store, &key("c"), dot(3, 1), b"v").seq;
    wait_durable(&flusher, third).unwrap();
}

#[test]
fn writes_without_waiters_become_durable() {
    let (_, store) = slow_store(Duration::ZERO);
    let flusher = Flusher::spawn(store.clone()).unwrap();
    // The second write arrives while the flusher is idle.
    for (name, time) in [("a", 1), ("aa", 2)] {
        let seq = put(&store, &key(name), dot(time, 1), b"v").seq;
        let started_at = Instant::now();
        while store.durable_seq() < seq {
            assert!(started_at.elapsed() < Duration::from_secs(10));
            std::thread::sleep(Duration::from_millis(20));
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    let last_seq = put(&store, &key("b"), dot(3, 1), b"v").seq;
    drop(flusher);
    assert_eq!(store.durable_seq(), last_seq, "dropping the flusher should flush");
}

#[test]
fn writes_without_waiters_are_flushed_in_batches() {
    let (engine, store) = slow_store(Duration::ZERO);
    let flusher = Flusher::spawn(store.clone()).unwrap();
    let started_at = Instant::now();
    for i in 0..100_u64 {
        put(&store, &key(i.to_be_bytes()), dot(i + 1, 1), b"v");
        std::thread::sleep(Duration::from_millis(5));
    }
    let (flush_count, seconds) = (engine.inner.call_counts().1, started_at.elapsed().as_secs());
    assert!(flush_count <= 2 + seconds, "{flush_count} in {seconds} s");
    drop(flusher);
    assert_eq!(store.durable_seq(), store.last_seq());
}

#[test]
fn waiter_can_drop_flusher() {
    let (_, store) = slow_store(Duration::from_millis(5));
    let flusher = Arc::new(Flusher::spawn(store.clone()).unwrap());
    let seq = put(&store, &key("a"), dot(1, 1), b"v").seq;
    let (sender, receiver) = mpsc::channel();
    let last_handle = flusher.clone();
    flusher.on_durable(
        seq,
        Box::new(move |result| {
            drop(last_handle);
            sender.send(result).unwrap();
        }),
    );
    drop(flusher);
    receiver.recv_timeout(Duration::from_secs(20)).unwrap().unwrap();
}

#[test]
fn listing_does_not_wait_for_write_capacity() {
    let (engine, store) = slow_store(Duration::ZERO);
    put(&store, &key("b"), dot(1, 1), b"1");
    engine.inner.corrupt(Space::KeyIndex, b"a", Some(Default::default()));
    engine.is_backlogged.store(true, Ordering::Relaxed);
    let (keys, next) = list_page(&store, b"", None, 9).unwrap();
    assert_eq!((keys.len(), keys[0].0.clone(), next), (1, key("b"), None));
}
