//! Tests of fault injection in the in-memory network: delay, loss, duplication, reordering, one-way cuts and kills. As in
//! the simulation, each node has its own runtime and clock, which advance only while the test ticks them.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::super::memory::{KillMode, MessageOutcome, Network, NetworkModel};
use super::super::{Call, CallError, Event, Inbox, Lane, Transport};
use super::{default_handshake, node};
use crate::types::NodeId;

const IDLE: Duration = Duration::from_secs(3);
const MS: Duration = Duration::from_millis(1);

/// A scripted fault model, which the test changes as it goes. Links time out after `IDLE`.
/// A *message* is what `Transport::send` sends. A *packet* stands for all other traffic, such as that of dials and calls.
#[derive(Default)]
struct ScriptedModel {
    /// What becomes of the next messages, in order.
    fates: Mutex<VecDeque<MessageOutcome>>,
    /// Directions that nothing passes.
    cut: Mutex<Vec<(&'static str, &'static str)>>,
    /// The delay of packets, and of messages once `fates` is used up.
    delay: Mutex<Duration>,
}

impl ScriptedModel {
    fn passes(&self, from: &NodeId, to: &NodeId) -> bool {
        !self.cut.lock().contains(&(from.as_str(), to.as_str()))
    }
}

impl NetworkModel for ScriptedModel {
    fn message(&self, from: &NodeId, to: &NodeId, _lane: Lane, _bytes: usize) -> MessageOutcome {
        if !self.passes(from, to) {
            return MessageOutcome::Lost;
        }
        self.fates.lock().pop_front().unwrap_or(MessageOutcome::Arrives(*self.delay.lock()))
    }

    fn packet(&self, from: &NodeId, to: &NodeId) -> Option<Duration> {
        self.passes(from, to).then(|| *self.delay.lock())
    }

    fn idle_limit(&self) -> Option<Duration> {
        Some(IDLE)
    }
}

/// One node, on a machine of its own.
struct Machine {
    runtime: Runtime,
    node: NodeId,
    transport: Arc<dyn Transport>,
    inbox: Inbox,
}

impl Machine {
    fn new(network: &Arc<Network>, name: &str) -> Self {
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        let (transport, inbox) = runtime.block_on(async { network.join(node(name), default_handshake()) });
        Self { runtime, node: node(name), transport, inbox }
    }

    /// The events that have arrived, as text.
    fn events(&mut self) -> Vec<String> {
        std::iter::from_fn(|| self.inbox.events.try_recv().ok())
            .map(|event| match event {
                Event::Up { node, .. } => format!("{node} up"),
                Event::Down { node, reason } => format!("{node} down: {reason}"),
                Event::Message { message, .. } => String::from_utf8_lossy(&message).into_owned(),
            })
            .collect()
    }

    /// The result of a task that must have finished.
    fn expect_finished<T>(&self, task: JoinHandle<T>) -> T {
        assert!(task.is_finished(), "the task has not finished");
        self.runtime.block_on(task).unwrap()
    }
}

/// Lets time pass on these machines, in turns of a millisecond.
fn advance(machines: &mut [&mut Machine], time: Duration) {
    for _ in 0..time.as_millis() {
        for machine in &mut *machines {
            machine.runtime.block_on(async { sleep(MS).await });
        }
    }
}

/// The fault model, the network, and the connected nodes a and b.
fn connected() -> (Arc<ScriptedModel>, Arc<Network>, Machine, Machine) {
    let model = Arc::new(ScriptedModel::default());
    let network = Network::with_model(Arc::clone(&model) as Arc<dyn NetworkModel>);
    let (mut a, mut b) = (Machine::new(&network, "a"), Machine::new(&network, "b"));
    dial(&a, &b);
    advance(&mut [&mut a, &mut b], 5 * MS);
    assert_eq!((a.events(), b.events()), (vec!["b up".to_owned()], vec!["a up".to_owned()]));
    (model, network, a, b)
}

fn dial(from: &Machine, to: &Machine) {
    let (transport, addr) = (Arc::clone(&from.transport), to.transport.local_addr());
    from.runtime.block_on(async move { transport.dial(addr) });
}

#[test]
fn messages_are_delayed_reordered_doubled_and_lost() {
    let (model, _network, mut a, mut b) = connected();
    let ms = |n| Duration::from_millis(n);
    let fates = [
        MessageOutcome::Arrives(ms(20)),
        MessageOutcome::Arrives(ms(10)),
        MessageOutcome::Lost,
        MessageOutcome::Twice(ms(5), ms(30)),
        MessageOutcome::Arrives(ms(10)),
        MessageOutcome::Arrives(Duration::ZERO),
    ];
    model.fates.lock().extend(fates);
    for n in 0..6 {
        a.transport.send(&b.node, Bytes::from(n.to_string())).unwrap();
    }
    // By delay, the messages arrive in this order: 5, 3, then 1 and 4, 0, and the second copy of 3. Message 2 is lost.
    let mut received = Vec::new();
    for _ in 0..7 {
        advance(&mut [&mut a, &mut b], ms(5));
        received.push(b.events().join(" "));
    }
    // One entry for every 5 ms. A message that is due exactly at the end of one shows in the next.
    assert_eq!(received, ["5", "3", "1 4", "", "0", "", "3"]);
}

#[test]
fn equal_delays_keep_the_order_and_closing_delivers_what_was_queued() {
    let (model, _network, mut a, mut b) = connected();
    *model.delay.lock() = Duration::from_millis(40);
    for n in 0..100 {
        a.transport.send(&b.node, Bytes::from(n.to_string())).unwrap();
    }
    let transport = Arc::clone(&a.transport);
    let closing = a.runtime.spawn(async move { transport.close().await });
    advance(&mut [&mut a, &mut b], 30 * MS);
    assert_eq!(b.events(), Vec::<String>::new());
    advance(&mut [&mut a, &mut b], 20 * MS);
    a.expect_finished(closing);
    let mut received = b.events();
    assert_eq!(received.pop().unwrap(), "a down: leaving");
    assert_eq!(received, (0..100).map(|n| n.to_string()).collect::<Vec<_>>());
}

/// After a cut from a to b, messages that way vanish without an error. The link times out at both ends after `IDLE`, and comes back only
/// once the cut is over.
#[test]
fn a_link_cut_one_way_drops_messages_then_breaks_and_stays_down() {
    let (model, _network, mut a, mut b) = connected();
    model.cut.lock().push(("a", "b"));
    a.transport.send(&b.node, Bytes::from_static(b"lost")).unwrap();
    b.transport.send(&a.node, Bytes::from_static(b"heard")).unwrap();
    advance(&mut [&mut a, &mut b], IDLE - 800 * MS);
    assert_eq!((a.events(), b.events()), (vec!["heard".to_owned()], vec![]));
    advance(&mut [&mut a, &mut b], 900 * MS);
    assert_eq!(
        (a.events(), b.events()),
        (vec!["b down: it is silent".to_owned()], vec!["a down: it is silent".into()])
    );
    // A new link needs both directions, whichever node dials.
    dial(&b, &a);
    advance(&mut [&mut a, &mut b], 4 * IDLE);
    assert_eq!((a.events(), b.events()), (vec![], vec![]));
    model.cut.lock().clear();
    advance(&mut [&mut a, &mut b], IDLE);
    assert_eq!((a.events(), b.events()), (vec!["b up".to_owned()], vec!["a up".to_owned()]));
}

#[test]
fn a_paused_machine_times_out_and_answers_no_dial() {
    let (_model, _network, mut a, mut b) = connected();
    // Only a is ticked, so b is paused.
    advance(&mut [&mut a], 2 * IDLE);
    assert_eq!(a.events(), ["b down: it is silent"]);
    assert_eq!(b.events(), Vec::<String>::new());
    advance(&mut [&mut a, &mut b], IDLE);
    assert_eq!(a.events(), ["b up"]);
    assert_eq!(b.events(), ["a down: it is silent", "a up"]);
}

/// With `Reset`, a peer notices the kill at once. With `Silent`, it notices after `IDLE`. Either way, a restarted node of the same name
/// gets connected.
#[test]
fn a_killed_node_is_noticed_at_once_or_by_timeout_and_can_reconnect() {
    for ending in [KillMode::Reset, KillMode::Silent] {
        let (model, network, mut a, mut b) = connected();
        *model.delay.lock() = 10 * MS;
        let addr = b.transport.local_addr();
        b.transport.send(&a.node, Bytes::from_static(b"on its way")).unwrap();
        advance(&mut [&mut a, &mut b], 2 * MS);
        // No time passes between this message and the kill, so it never leaves b.
        b.transport.send(&a.node, Bytes::from_static(b"never sent")).unwrap();
        network.kill(&b.node, ending);
        drop(b);
        advance(&mut [&mut a], 20 * MS);
        let at_once = vec!["b down: its process is gone".to_owned()];
        assert_eq!(a.events(), if ending == KillMode::Reset { at_once } else { vec!["on its way".to_owned()] });
        if ending == KillMode::Silent {
            assert!(a.transport.send(&node("b"), Bytes::from_static(b"in vain")).is_ok());
            advance(&mut [&mut a], IDLE);
            assert_eq!(a.events(), ["b down: it is silent"]);
        }
        let mut b = Machine::new(&network, "b");
        assert_eq!(b.transport.local_addr(), addr);
        advance(&mut [&mut a, &mut b], 500 * MS);
        assert_eq!((a.events(), b.events()), (vec!["b up".to_owned()], vec!["a up".to_owned()]));
        network.kill(&b.node, KillMode::Silent);
        drop(b);
        // This time b restarts before a has noticed the kill, so the new connection replaces the old one.
        let mut b = Machine::new(&network, "b");
        dial(&b, &a);
        advance(&mut [&mut a, &mut b], 500 * MS);
        let replaced = "b down: a newer connection took its place".to_owned();
        assert_eq!((a.events(), b.events()), (vec![replaced, "b up".to_owned()], vec!["a up".to_owned()]));
    }
}

type Answers = mpsc::Receiver<Result<Bytes, CallError>>;

/// Calls `b` from `a`, and gives back both ends.
fn call(a: &mut Machine, b: &mut Machine) -> (Answers, Call) {
    let (transport, to) = (Arc::clone(&a.transport), b.node.clone());
    let answers = a.runtime.spawn(async move { transport.call(&to, Bytes::from_static(b"tell")).await });
    advance(&mut [a, b], 20 * MS);
    (a.expect_finished(answers).unwrap(), b.inbox.calls.try_recv().unwrap())
}

/// The answers to a call are delayed by the network. A short cut loses none of them, and the call then ends normally.
#[test]
fn a_call_takes_its_time_and_outlasts_a_short_cut() {
    let (model, _network, mut a, mut b) = connected();
    *model.delay.lock() = 15 * MS;
    let (mut answers, call) = call(&mut a, &mut b);
    for n in ["1", "2", "3"] {
        call.answers.try_send(Bytes::from(n)).unwrap();
    }
    drop(call);
    advance(&mut [&mut a, &mut b], 10 * MS);
    assert!(answers.try_recv().is_err());
    model.cut.lock().push(("b", "a"));
    advance(&mut [&mut a, &mut b], 10 * MS);
    model.cut.lock().clear();
    advance(&mut [&mut a, &mut b], 300 * MS);
    for n in ["1", "2", "3"] {
        assert_eq!(answers.try_recv().unwrap().unwrap(), n);
    }
    assert!(matches!(answers.try_recv(), Err(mpsc::error::TryRecvError::Disconnected)));
}

/// The called node dies half-way through its answers. The caller must get an error, and not take the answers so far for complete.
#[test]
fn a_call_to_a_killed_node_breaks_and_never_ends_as_if_it_were_complete() {
    for ending in [KillMode::Reset, KillMode::Silent] {
        let (_model, network, mut a, mut b) = connected();
        let (mut answers, call) = call(&mut a, &mut b);
        call.answers.try_send(Bytes::from_static(b"half")).unwrap();
        advance(&mut [&mut a, &mut b], 10 * MS);
        network.kill(&b.node, ending);
        drop((b, call));
        assert_eq!(answers.try_recv().unwrap().unwrap(), "half");
        advance(&mut [&mut a], 10 * MS);
        if ending == KillMode::Silent {
            assert!(matches!(answers.try_recv(), Err(mpsc::error::TryRecvError::Empty)));
        }
        advance(&mut [&mut a], IDLE);
        assert!(matches!(answers.try_recv().unwrap(), Err(CallError::Broken(..))));
    }
}
