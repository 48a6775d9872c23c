//! Tests the choice of endpoints, with simulated nodes and a paused clock.

use std::cell::RefCell;
use std::future::{pending, ready};
use std::time::Duration;

use client::chooser::{Attempt, Chooser, Plan, Verdict};
use futures_util::FutureExt;
use tokio::time::{Instant, sleep, timeout};

use self::Node::{CutOff, Down, Overloaded, Silent, Slow, Up};

const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq)]
enum Node {
    Up,
    Slow,
    Overloaded,
    CutOff,
    Down,
    Silent,
}

/// Sends a write, and returns the index of each node that it was sent to.
async fn write(chooser: &Chooser, nodes: [Node; 3]) -> Vec<usize> {
    let probe = |index: usize| {
        let delay = if nodes[index] == Silent { 5 * SECOND } else { Duration::ZERO };
        sleep(delay).map(move |()| matches!(nodes[index], Up | Slow | Overloaded)).boxed()
    };
    let tried = &RefCell::new(Vec::new());
    let start = |Attempt { index, requires_majority }| async move {
        tried.borrow_mut().push(index);
        match nodes[index] {
            CutOff if requires_majority => Verdict::CutOff,
            Up | CutOff => Verdict::Answered(()),
            Slow => sleep(9 * SECOND).map(Verdict::Answered).await,
            Down | Overloaded => Verdict::TryNext(()),
            Silent => pending().await,
        }
    };
    let plan = Plan { probe: Some(&probe), hedge_delay: None, failures_max: 3 };
    chooser.send(plan, start, |_, verdict| ready(verdict)).await.unwrap();
    tried.take()
}

#[tokio::test(start_paused = true)]
async fn moves_past_a_silent_node_to_the_majority_and_stays_there() {
    let chooser = Chooser::new(3);
    assert_eq!(write(&chooser, [CutOff, Silent, Up]).await, [0, 2]);
    assert_eq!(write(&chooser, [Up; 3]).await, [2]);
    assert_eq!(write(&chooser, [Up, Up, Down]).await, [2, 0]);
}

#[tokio::test(start_paused = true)]
async fn fallback_delays_only_the_first_request_and_ends_when_a_majority_appears() {
    let chooser = Chooser::new(3);
    assert_eq!(write(&chooser, [CutOff, Silent, Silent]).await, [0, 0]);
    for _ in 0..60 {
        sleep(SECOND).await;
        let started_at = Instant::now();
        assert_eq!(write(&chooser, [CutOff, Silent, Silent]).await, [0]);
        assert_eq!(started_at.elapsed(), Duration::ZERO);
    }
    for _ in 0..8 {
        write(&chooser, [CutOff, Silent, Up]).await;
        sleep(SECOND).await;
    }
    assert_eq!(write(&chooser, [CutOff, Silent, Up]).await, [2]);
}

#[tokio::test(start_paused = true)]
async fn falls_back_if_the_majority_refuses_the_request() {
    assert_eq!(write(&Chooser::new(3), [CutOff, Overloaded, Down]).await, [0, 1, 2, 0]);
}

#[tokio::test(start_paused = true)]
async fn leaves_a_node_whose_clients_give_up() {
    let chooser = Chooser::new(3);
    write(&chooser, [Up; 3]).await;
    sleep(9 * SECOND).await;
    timeout(SECOND, write(&chooser, [Silent, Up, Up])).await.unwrap_err();
    assert_eq!(chooser.leave_if_silent(2 * SECOND), None);
    sleep(SECOND).await;
    assert_eq!(chooser.leave_if_silent(2 * SECOND), Some(0));
    assert_eq!(write(&chooser, [Silent, Up, Up]).await, [1]);
}

#[tokio::test(start_paused = true)]
async fn late_result_from_the_previous_node_changes_nothing() {
    let chooser = Chooser::new(3);
    let tried = tokio::join!(write(&chooser, [Slow, Up, Up]), write(&chooser, [Down, Up, Up]));
    chooser.leave(0);
    assert_eq!((tried, chooser.current()), ((vec![0], vec![0, 1]), 1));
}
