//! Clients that repeat one call, on one thread. Prints `started`, and at the end a line of JSON.
//!
//! `queue-load SETTINGS... -- WORD...`, where a setting is `NAME=VALUE` and `;` parts the commands of a call.
//! At the end of a word, `{key}` is a random number below `keys`, `{client}` the client's number, and `{side}`
//! and `{other}` are 0 and 1, swapped after each of the client's acknowledged calls.
//! `then` parts the steps of a call: a step is sent when the one before is acknowledged. In it, the word `{1}`
//! is the first bulk string of the call's replies so far, `{2}` the second, and so on.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::error::Error;
use std::ffi::{c_int, c_short, c_ulong};
use std::io::{ErrorKind, Read, Write};
use std::os::{fd::AsRawFd, unix::net::UnixStream};
use std::time::{Duration, Instant};

/// How long the last answers are waited for.
const PATIENCE: Duration = Duration::from_secs(20);
const POLLIN: c_short = 1;
const POLLOUT: c_short = 4;

#[repr(C)]
struct PollFd {
    fd: c_int,
    events: c_short,
    revents: c_short,
}

unsafe extern "C" {
    fn poll(fds: *mut PollFd, count: c_ulong, timeout_ms: c_int) -> c_int;
}

#[expect(clippy::disallowed_methods, reason = "a benchmark measures real time")]
fn now() -> Instant {
    Instant::now()
}

struct Call {
    client: usize,
    key: u64,
    /// How many of this client's calls were acknowledged before.
    turn: u64,
    began: Instant,
    step: usize,
    /// The bulk strings of its replies, but for those of the last step.
    strings: Vec<String>,
    replies_due: usize,
    error: Option<String>,
}

struct Connection {
    stream: UnixStream,
    is_open: bool,
    /// Its node is killed or paused during the run.
    is_doomed: bool,
    input: Vec<u8>,
    output: Vec<u8>,
    /// In the order of their replies; `None` is a `WAIT`.
    sent: VecDeque<Option<Call>>,
    /// Answered, but for the `WAIT` that follows.
    answered: Vec<Call>,
}

#[derive(Default)]
struct Tally {
    done: u64,
    /// Calls on the doomed node that were not acknowledged.
    unknown: usize,
    /// How many more calls were acknowledged with `{side}` 0 than with 1.
    lead: i64,
    keys: BTreeSet<u64>,
    waits_us: Vec<u128>,
    errors: BTreeMap<String, u64>,
}

struct Load {
    /// The words of each command of each step.
    steps: Vec<Vec<Vec<String>>>,
    keys: u64,
    has_wait: bool,
    random: u64,
    end: Instant,
    tally: Tally,
}

/// The length of the first reply, if it is whole. Notes the first word of an error in it; no value counts as one.
fn reply(input: &[u8], error: &mut Option<String>, on_string: &mut impl FnMut(&[u8])) -> Option<usize> {
    let line = input.iter().position(|&byte| byte == b'\r')?;
    let text = str::from_utf8(input.get(1..line)?).unwrap_or("unreadable");
    let mut length = line + 2;
    match (input.first()?, text.parse::<usize>()) {
        (b'$', Ok(bytes)) => {
            on_string(input.get(length..length + bytes)?);
            length += bytes + 2;
        }
        (b'*', Ok(count)) => {
            for _ in 0..count {
                length += reply(input.get(length..)?, error, on_string)?;
            }
        }
        (b'$' | b'*', Err(_)) => _ = error.get_or_insert_with(|| "nil".into()),
        (b'-', _) if length <= input.len() => {
            error.get_or_insert_with(|| text.chars().take_while(char::is_ascii_alphanumeric).collect());
        }
        _ => {}
    }
    (length <= input.len()).then_some(length)
}

impl Load {
    fn send(&mut self, to: &mut Connection, client: usize, turn: u64) {
        self.random = self.random.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        let key = (self.random >> 33) % self.keys;
        let strings = Vec::new();
        self.send_step(to, Call { client, key, turn, began: now(), step: 0, strings, replies_due: 0, error: None });
    }

    fn send_step(&self, to: &mut Connection, call: Call) {
        let Call { client, key, turn, .. } = call;
        let string = |word: &str| {
            let number: usize = word.strip_prefix('{')?.strip_suffix('}')?.parse().ok()?;
            call.strings.get(number.checked_sub(1)?)
        };
        let fields = [("{key}", key), ("{client}", client as u64), ("{side}", turn % 2), ("{other}", 1 - turn % 2)];
        for command in &self.steps[call.step] {
            _ = write!(to.output, "*{}\r\n", command.len());
            for word in command {
                let filled = fields.iter().find_map(|(name, n)| Some(format!("{}{n}", word.strip_suffix(name)?)));
                let word = filled.as_ref().or_else(|| string(word)).unwrap_or(word);
                _ = write!(to.output, "${}\r\n{word}\r\n", word.len());
            }
        }
        to.sent.push_back(Some(Call { replies_due: self.steps[call.step].len(), ..call }));
    }

    /// One `WAIT` covers all that was sent before it on the connection.
    fn flush(&self, to: &mut Connection) {
        if self.has_wait && matches!(to.sent.back(), Some(Some(_))) {
            to.output.extend(b"*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$1\r\n0\r\n");
            to.sent.push_back(None);
        }
        if !to.output.is_empty() {
            match to.stream.write(&to.output) {
                Ok(bytes) => _ = to.output.drain(..bytes),
                Err(error) => to.is_open &= error.kind() == ErrorKind::WouldBlock,
            }
        }
    }

    fn receive(&mut self, from: &mut Connection, buffer: &mut [u8]) {
        match from.stream.read(buffer) {
            Ok(0) => from.is_open = false,
            Ok(bytes) => from.input.extend(&buffer[..bytes]),
            Err(error) => from.is_open &= error.kind() == ErrorKind::WouldBlock,
        }
        let mut used = 0;
        while let Some(first) = from.sent.front_mut() {
            let (mut error, mut strings) = (None, Vec::new());
            let has_next_step = first.as_ref().is_some_and(|call| call.step + 1 < self.steps.len());
            let mut keep = |bytes: &[u8]| strings.extend(has_next_step.then(|| String::from_utf8_lossy(bytes).into()));
            let Some(length) = reply(&from.input[used..], &mut error, &mut keep) else { break };
            used += length;
            if let Some(call) = first {
                call.error = call.error.take().or(error.take());
                call.strings.append(&mut strings);
                call.replies_due -= 1;
                if call.replies_due > 0 {
                    continue;
                }
            }
            match from.sent.pop_front().flatten() {
                Some(call) if self.has_wait => from.answered.push(call),
                Some(call) => self.finish(from, call),
                None => {
                    for call in std::mem::take(&mut from.answered) {
                        self.finish(from, Call { error: call.error.or(error.clone()), ..call });
                    }
                }
            }
        }
        from.input.drain(..used);
    }

    fn finish(&mut self, on: &mut Connection, call: Call) {
        if call.error.is_none() && call.step + 1 < self.steps.len() {
            return self.send_step(on, Call { step: call.step + 1, ..call });
        }
        let (at, tally, mut turn) = (now(), &mut self.tally, call.turn);
        if !on.is_doomed {
            tally.waits_us.push((at - call.began).as_micros());
        }
        match call.error {
            Some(_) if on.is_doomed => tally.unknown += 1,
            Some(word) => *tally.errors.entry(word).or_default() += 1,
            None => {
                tally.done += 1;
                tally.lead += if turn % 2 == 0 { 1 } else { -1 };
                tally.keys.insert(call.key);
                turn += 1;
            }
        }
        if on.is_open && at < self.end {
            self.send(on, call.client, turn);
        }
    }

    fn run(&mut self, connections: &mut [Connection]) {
        let (mut buffer, mut fds) = (vec![0; 1 << 16], Vec::new());
        let is_awaited = |each: &Connection| each.is_open && !each.is_doomed && !each.sent.is_empty();
        while now() < self.end + PATIENCE && connections.iter().any(is_awaited) {
            fds.clear();
            fds.extend(connections.iter().map(|each| PollFd {
                fd: if each.is_open { each.stream.as_raw_fd() } else { -1 },
                events: if each.output.is_empty() { POLLIN } else { POLLIN | POLLOUT },
                revents: 0,
            }));
            // SAFETY: the pointer and the count are those of one live vector.
            unsafe { poll(fds.as_mut_ptr(), fds.len() as c_ulong, 100) };
            for (each, _) in connections.iter_mut().zip(&fds).filter(|(_, fd)| fd.revents != 0) {
                self.receive(each, &mut buffer);
                self.flush(each);
            }
        }
        for each in connections {
            for call in each.sent.iter().flatten().chain(&each.answered) {
                if each.is_doomed {
                    self.tally.unknown += 1;
                } else {
                    self.tally.waits_us.push((now() - call.began).as_micros());
                    *self.tally.errors.entry("unanswered".into()).or_default() += 1;
                }
            }
        }
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments = std::env::args().skip(1);
    let settings: Vec<_> = arguments.by_ref().take_while(|word| word != "--").collect();
    let words: Vec<_> = arguments.collect();
    let setting = |name: &str| {
        let value = settings.iter().find_map(|each| each.strip_prefix(name)?.strip_prefix('='));
        value.ok_or(format!("{name}= is missing"))
    };
    let sockets: Vec<_> = setting("sockets")?.split(',').collect();
    let (clients, doomed): (usize, _) = (setting("clients")?.parse()?, setting("doomed")?);
    let count = if setting("pipelined")? == "1" { sockets.len() } else { clients };
    let mut connections = Vec::new();
    for &socket in sockets.iter().cycle().take(count) {
        let stream = UnixStream::connect(socket)?;
        stream.set_nonblocking(true)?;
        let (input, output, sent, answered) = Default::default();
        connections.push(Connection {
            stream,
            is_open: true,
            is_doomed: socket == doomed,
            input,
            output,
            sent,
            answered,
        });
    }
    println!("started");
    let began = now();
    let commands = |step: &[String]| step.split(|word| word == ";").map(<[_]>::to_vec).collect();
    let mut load = Load {
        steps: words.split(|word| word == "then").map(commands).collect(),
        keys: setting("keys")?.parse()?,
        has_wait: setting("wait")? == "1",
        random: 1,
        end: began + Duration::try_from_secs_f64(setting("seconds")?.parse()?)?,
        tally: Tally::default(),
    };
    for client in 0..clients {
        load.send(&mut connections[client % count], client, 0);
    }
    connections.iter_mut().for_each(|each| load.flush(each));
    load.run(&mut connections);
    let seconds = (now() - began).as_secs_f64();

    let Tally { done, unknown, lead, keys, mut waits_us, errors } = load.tally;
    waits_us.sort_unstable();
    let ms = |wait: Option<&u128>| wait.map_or(0.0, |&us| us as f64 / 1000.0);
    let (p99, longest) = (ms(waits_us.get(waits_us.len() * 99 / 100)), ms(waits_us.last()));
    print!(r#"{{"done":{done},"seconds":{seconds},"p99_ms":{p99},"longest_ms":{longest},"errors":{errors:?},"#);
    println!(r#""unknown":{unknown},"lead":{lead},"keys":{:?}}}"#, Vec::from_iter(keys));
    Ok(())
}
