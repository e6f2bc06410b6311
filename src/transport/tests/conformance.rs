//! The conformance suite: checks each transport against the contract in `transport/mod.rs`.
//!
//! A transport carries one-way *messages*, *calls* (a request that gets a stream of answers) and gossip. When two nodes connect, each sends
//! a *hello*, which the other may refuse.
//!
//! The helpers are in `mod.rs`. `a.up("b")`, `a.down("b")` and `a.message("b")` expect that to be a's next event, and return b's hello, the
//! reason for the disconnect, or the message. The first argument of `with_timeout` and `until` only labels the failure.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;

use super::super::{
    CALLS_PER_PEER_MAX, Call, CallError, Event, INBOX_EVENTS_MAX, LANE_MESSAGES_MAX, MESSAGE_BYTES_MAX,
    REQUEST_BYTES_MAX, SendError, Transport,
};
use super::{FixedHandshake, Harness, OverMemory, OverQuic, Peer, node, until, with_timeout};

// Runs each named function below as two tests, one over each transport.
macro_rules! conformance {
    ($($test:ident)*) => {
        mod over_memory {
            $(#[tokio::test(start_paused = true)]
            async fn $test() { super::$test(super::OverMemory::default()).await; })*
        }
        mod over_quic {
            $(#[tokio::test(start_paused = true)]
            async fn $test() { super::$test(super::OverQuic::default()).await; })*
        }
    };
}

conformance! {
    messages_keep_their_order
    large_messages_pass_and_too_large_ones_do_not
    a_call_streams_its_answers
    a_slow_caller_slows_the_handler_and_delays_nobody_else
    either_end_may_drop_a_call
    a_call_breaks_with_its_connection
    calls_beyond_the_bound_wait
    a_refused_hello_brings_nobody_up
    simultaneous_dials_end_with_one_connection
    a_restarted_peer_is_dialled_again
    a_forgotten_peer_is_not_dialled_again
    a_full_queue_refuses_more_and_delivers_what_it_accepted
    gossip_goes_by_address_both_ways
    closing_sends_what_was_queued
    twins_refuse_each_other
    dialling_oneself_or_twice_does_no_harm
}

#[tokio::test(start_paused = true)]
async fn both_ends_learn_of_each_other_over_memory() {
    both_ends_report_connect_and_disconnect(OverMemory::default()).await;
}

/// Runs in real time, because the test expects a round-trip time above zero, which a paused clock would not show.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_ends_learn_of_each_other_over_quic() {
    both_ends_report_connect_and_disconnect(OverQuic::default()).await;
}

async fn both_ends_report_connect_and_disconnect(harness: impl Harness) {
    let (mut a, mut b) = (harness.start("a").await, harness.start("b").await);
    assert_eq!(a.transport.send(&b.node, Bytes::from_static(b"x")), Err(SendError::NotConnected));
    b.transport.dial(a.addr);
    assert_eq!(a.up("b").await, "hello to a");
    assert_eq!(b.up("a").await, "hello to b");
    let links = a.transport.links();
    assert_eq!(links.len(), 1);
    assert_eq!((&links[0].node, links[0].addr), (&b.node, b.addr));
    assert!(links[0].round_trip > Duration::ZERO);

    with_timeout("the close", b.transport.close()).await;
    assert_eq!(a.down("b").await, "leaving");
    b.down("a").await;
    assert!(a.transport.links().is_empty());
    assert_eq!(a.transport.send(&b.node, Bytes::from_static(b"x")), Err(SendError::NotConnected));
    assert_eq!(b.transport.send(&a.node, Bytes::from_static(b"x")), Err(SendError::NotConnected));
}

async fn messages_keep_their_order(harness: impl Harness) {
    let (mut a, mut b) = harness.connected("a", "b").await;
    // The number `n`, padded to lengths that vary up to 3,000 bytes.
    let message = |n: usize| Bytes::from(format!("{n:>width$}", width = 1 + n * 37 % 3000));
    for n in 0..1000 {
        a.send(&b, message(n));
        b.send(&a, message(n));
    }
    for n in 0..1000 {
        assert_eq!(b.message("a").await, message(n));
        assert_eq!(a.message("b").await, message(n));
    }
}

async fn large_messages_pass_and_too_large_ones_do_not(harness: impl Harness) {
    let (a, mut b) = harness.connected("a", "b").await;
    let large = Bytes::from((0..9_000_000_u32).map(|n| (n % 251) as u8).collect::<Vec<_>>());
    a.send(&b, "before");
    a.send(&b, large.clone());
    a.send(&b, "after");
    assert_eq!(b.message("a").await, "before");
    assert!(b.message("a").await == large);
    assert_eq!(b.message("a").await, "after");
    let too_large = Bytes::from(vec![0; MESSAGE_BYTES_MAX + 1]);
    assert_eq!(a.transport.send(&b.node, too_large), Err(SendError::TooLarge));
    let too_large = Bytes::from(vec![0; REQUEST_BYTES_MAX + 1]);
    assert!(matches!(a.transport.call(&b.node, too_large).await, Err(CallError::TooLarge { .. })));
}

async fn next_call(peer: &mut Peer<impl Transport>) -> Call {
    with_timeout("a call", peer.inbox.calls.recv()).await.unwrap()
}

async fn a_call_streams_its_answers(harness: impl Harness) {
    let (a, mut b) = harness.connected("a", "b").await;
    assert!(matches!(a.transport.call(&node("c"), Bytes::new()).await, Err(CallError::NotConnected(_))));
    let mut answers = a.transport.call(&b.node, Bytes::from_static(b"count")).await.unwrap();
    let call = next_call(&mut b).await;
    assert_eq!((call.node, call.request), (a.node.clone(), Bytes::from_static(b"count")));
    tokio::spawn(async move {
        for n in 0..200_usize {
            call.answers.send(Bytes::from(vec![n as u8; n * 997])).await.unwrap();
        }
    });
    for n in 0..200_usize {
        let answer = with_timeout("an answer", answers.recv()).await.unwrap().unwrap();
        assert!(answer == vec![n as u8; n * 997], "answer {n}");
    }
    assert!(with_timeout("the end", answers.recv()).await.is_none());
}

async fn a_slow_caller_slows_the_handler_and_delays_nobody_else(harness: impl Harness) {
    let (a, mut b) = harness.connected("a", "b").await;
    let mut answers = a.transport.call(&b.node, Bytes::from_static(b"bulk")).await.unwrap();
    let call = next_call(&mut b).await;
    let mut taken = 0_usize;
    // The caller reads nothing. An answer that cannot be queued for this long has been stopped by back-pressure.
    while timeout(Duration::from_millis(500), call.answers.send(Bytes::from(vec![7; 256 * 1024]))).await.is_ok() {
        taken += 1;
        assert!(taken < 200, "nothing slows the handler");
    }
    a.assert_delivers(&mut b, "a vote").await;
    drop(call);
    for _ in 0..taken {
        with_timeout("an answer", answers.recv()).await.unwrap().unwrap();
    }
    assert!(with_timeout("the end", answers.recv()).await.is_none());
}

/// If the caller drops its receiver, the handler sees the call cancelled. If the handler drops the call, the caller sees a normal end.
async fn either_end_may_drop_a_call(harness: impl Harness) {
    let (a, mut b) = harness.connected("a", "b").await;
    let mut answers = a.transport.call(&b.node, Bytes::from_static(b"one")).await.unwrap();
    let call = next_call(&mut b).await;
    call.answers.send(Bytes::from_static(b"only")).await.unwrap();
    assert_eq!(with_timeout("an answer", answers.recv()).await.unwrap().unwrap(), "only");
    drop(answers);
    with_timeout("the cancellation", call.answers.closed()).await;

    let mut answers = a.transport.call(&b.node, Bytes::from_static(b"two")).await.unwrap();
    drop(next_call(&mut b).await);
    assert!(with_timeout("the end", answers.recv()).await.is_none());
}

async fn a_call_breaks_with_its_connection(harness: impl Harness) {
    let (a, mut b) = harness.connected("a", "b").await;
    let mut answers = a.transport.call(&b.node, Bytes::from_static(b"long")).await.unwrap();
    let call = next_call(&mut b).await;
    b.transport.close().await;
    let end = with_timeout("the break", answers.recv()).await.unwrap();
    assert!(matches!(end, Err(CallError::Broken(peer, _)) if peer == b.node));
    assert!(with_timeout("the end", answers.recv()).await.is_none());
    with_timeout("the cancellation", call.answers.closed()).await;
}

async fn calls_beyond_the_bound_wait(harness: impl Harness) {
    let (a, mut b) = harness.connected("a", "b").await;
    let mut open = Vec::new();
    for n in 0..CALLS_PER_PEER_MAX {
        let answers = a.transport.call(&b.node, Bytes::from(vec![n as u8])).await.unwrap();
        open.push((answers, next_call(&mut b).await));
    }
    let to = b.node.clone();
    let one_more = a.transport.call(&to, Bytes::from_static(b"more"));
    tokio::pin!(one_more);
    assert!(timeout(Duration::from_millis(200), &mut one_more).await.is_err());
    // Ending one call frees a slot for the call that waits.
    open.pop();
    let _answers = with_timeout("room", one_more).await.unwrap();
    assert_eq!(next_call(&mut b).await.request, "more");
}

/// If one end refuses the other's hello, neither reports a connection, and both record the reason.
async fn a_refused_hello_brings_nobody_up(harness: impl Harness) {
    // b's hello is "go away to a". a refuses it, as every node from `start` would, with that text plus "? no" as the reason.
    let unwelcome = Arc::new(FixedHandshake { sends: "go away", refuses: "nothing" });
    let (mut a, mut b) = (harness.start("a").await, harness.start_with_handshake("b", unwelcome).await);
    b.transport.dial(a.addr);
    let refusal = a.refusal("go away to a? no").await;
    assert_eq!(refusal.node.as_ref(), Some(&b.node));
    let refusal = b.refusal("go away to a? no").await;
    assert_eq!(refusal.node.as_ref(), Some(&a.node));
    a.transport.dial(b.addr);
    // A third, compatible node is the first whose connection is announced.
    let mut c = harness.start("c").await;
    c.connect(&mut a).await;
    assert!(b.inbox.events.try_recv().is_err());
    // Repeated refusals of the same peer for the same reason are recorded once.
    assert_eq!(a.transport.refusals().len(), 1, "one reason, however often it was tried");
}

async fn simultaneous_dials_end_with_one_connection(harness: impl Harness) {
    for round in 0..10 {
        let (a_name, b_name) = (format!("a{round}"), format!("b{round}"));
        let (mut a, mut b) = (harness.start(&a_name).await, harness.start(&b_name).await);
        a.transport.dial(b.addr);
        b.transport.dial(a.addr);
        a.up(&b_name).await;
        b.up(&a_name).await;
        for n in 0..20 {
            a.assert_delivers(&mut b, &n.to_string()).await;
            b.assert_delivers(&mut a, &n.to_string()).await;
        }
        assert_eq!((a.transport.links().len(), b.transport.links().len()), (1, 1));
    }
}

async fn a_restarted_peer_is_dialled_again(harness: impl Harness) {
    let (mut a, b) = harness.connected("a", "b").await;
    let former = b.addr;
    b.transport.close().await;
    drop(b);
    a.down("b").await;
    let mut b = harness.start("b").await;
    assert_eq!(b.addr, former);
    b.up("a").await;
    a.up("b").await;
    a.assert_delivers(&mut b, "again").await;
}

async fn a_forgotten_peer_is_not_dialled_again(harness: impl Harness) {
    let (mut a, mut b) = harness.connected("a", "b").await;
    a.transport.forget(b.addr);
    // `forget` only stops further dials. The existing connection still works.
    a.assert_delivers(&mut b, "it stands").await;
    b.transport.close().await;
    drop(b);
    a.down("b").await;
    let mut b = harness.start("b").await;
    assert!(timeout(Duration::from_millis(700), b.inbox.events.recv()).await.is_err());
}

/// If the receiver reads nothing, `send` eventually fails with `QueueFull`. Every message accepted before that still arrives, in order.
async fn a_full_queue_refuses_more_and_delivers_what_it_accepted(harness: impl Harness) {
    let (a, mut b) = harness.connected("a", "b").await;
    let message = |n: usize| Bytes::from(format!("{n:>2048}"));
    let mut taken = 0;
    let mut send = || {
        let refused = a.transport.send(&b.node, message(taken)).err();
        taken += usize::from(refused.is_none());
        // Besides the send queue and the receiver's inbox, allow 16,384 messages for flow-control windows and buffers.
        assert!(taken < LANE_MESSAGES_MAX + INBOX_EVENTS_MAX + 16_384, "nothing stops the sender");
        refused
    };
    let refused = until("a full queue", || (0..100).find_map(|_| send())).await;
    assert_eq!(refused, SendError::QueueFull);
    for n in 0..taken {
        assert_eq!(b.message("a").await, message(n));
    }
}

async fn gossip_goes_by_address_both_ways(harness: impl Harness) {
    let (mut a, mut b) = harness.connected("a", "b").await;
    // The address of a node to which a is not connected.
    let nowhere = harness.start("c").await.addr;
    assert_eq!(a.transport.gossip(nowhere, Bytes::from_static(b"x")), Err(SendError::NotConnected));
    // The largest payload of a UDP datagram.
    let large = Bytes::from(vec![b'g'; 65_507]);
    a.transport.gossip(b.addr, large.clone()).unwrap();
    let (from, message) = with_timeout("gossip", b.inbox.gossip.recv()).await.unwrap();
    assert!(from == a.addr && message == large);
    b.transport.gossip(from, Bytes::from_static(b"answer")).unwrap();
    let (from, message) = with_timeout("gossip", a.inbox.gossip.recv()).await.unwrap();
    assert_eq!((from, message), (b.addr, Bytes::from_static(b"answer")));
}

async fn closing_sends_what_was_queued(harness: impl Harness) {
    let (a, mut b) = harness.connected("a", "b").await;
    for n in 0..500 {
        a.send(&b, format!("{n:>512}"));
    }
    with_timeout("the close", a.transport.close()).await;
    for n in 0..500 {
        assert_eq!(b.message("a").await, format!("{n:>512}"));
    }
    assert_eq!(b.down("a").await, "leaving");
}

/// Two nodes with the same name, at different addresses, do not connect.
async fn twins_refuse_each_other(harness: impl Harness) {
    let mut a = harness.start("a").await;
    let mut twin = harness.start_duplicate("a").await;
    assert_ne!(a.addr, twin.addr);
    a.transport.dial(twin.addr);
    a.refusal("two nodes are called a").await;
    twin.refusal("two nodes are called a").await;
    assert!(a.inbox.events.try_recv().is_err() && twin.inbox.events.try_recv().is_err());
}

async fn dialling_oneself_or_twice_does_no_harm(harness: impl Harness) {
    let (mut a, mut b) = (harness.start("a").await, harness.start("b").await);
    a.transport.dial(a.addr);
    for _ in 0..3 {
        a.transport.dial(b.addr);
    }
    a.up("b").await;
    b.up("a").await;
    a.assert_delivers(&mut b, "x").await;
    assert_eq!(a.transport.links().len(), 1);
    assert!(a.transport.refusals().is_empty());
    let event: Result<Event, _> = a.inbox.events.try_recv();
    assert!(event.is_err(), "{event:?}");
}
