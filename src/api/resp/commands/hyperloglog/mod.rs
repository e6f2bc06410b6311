//! Commands on HyperLogLogs. Pure. A HyperLogLog, or *sketch*, is a string value that estimates the number of distinct elements from 16,384
//! small *registers* (`sketch.rs`). Commands charge their work to a budget of *steps*.
//!
//! `PFCOUNT` uses a count that Redis has cached in the value, but stores none. Storing one would make it a write, which needs a
//! majority and the right to write.

mod sketch;

use self::sketch::{DENSE_BYTES, Invalid, REGISTERS, Sketch, Union};
use super::spec::{ALL_KEYS, O_1, O_KEYS, ONE_KEY, Spec};
use crate::api::admission::budget::{ITEM_STEPS, Stop};
use crate::api::resp::args::{Args, Limits, Refusal, copy, wrong_type};
use crate::api::resp::reply::Reply;
use crate::api::resp::request::Request;
use crate::api::resp::views::ReadCommand;
use crate::api::resp::workspace::Workspace;
use crate::types::{Key, Value};

#[rustfmt::skip]
pub(super) static COMMANDS: &[Spec] = &[
    Spec::new("pfadd", -2, "write", ONE_KEY, add)
        .about("hyperloglog", "2.8.9", O_1, "Adds elements to a HyperLogLog"),
    Spec::new("pfcount", -2, "readonly", ALL_KEYS, count)
        .about("hyperloglog", "2.8.9", O_KEYS, "About how many different elements HyperLogLogs were given"),
    Spec::new("pfmerge", -2, "write", ALL_KEYS, merge)
        .about("hyperloglog", "2.8.9", O_KEYS, "Adds the elements of other HyperLogLogs to one"),
];

/// The cost in steps of going through all registers.
const REGISTERS_STEPS: usize = 4 * REGISTERS;

impl From<Invalid> for Refusal {
    fn from(invalid: Invalid) -> Self {
        Self::new(match invalid {
            Invalid::NotHll => "WRONGTYPE Key is not a valid HyperLogLog string value.",
            Invalid::Corrupted => "INVALIDOBJ Corrupted HLL object detected",
        })
    }
}

/// A key without a value counts as an empty sketch.
fn sketch_of(value: Option<&Value>) -> Result<Sketch, Refusal> {
    match value {
        None => Ok(Sketch::default()),
        Some(value) if value.is_collection() => Err(wrong_type()),
        Some(value) => Ok(Sketch::parse(value.as_bytes())?),
    }
}

/// Writes the sketch, or replies with an error and returns false. The key keeps its expiry.
fn save(key: &Key, sketch: Sketch, workspace: &mut Workspace<'_>, reply: &mut Reply<'_>) -> bool {
    let bytes = sketch.into_changed_bytes();
    let fits = workspace.check_length(bytes.len()).inspect_err(|why| reply.failure(why)).is_ok();
    if fits {
        workspace.buffer.put_keeping_expiry(key, Value::from(bytes));
    }
    fits
}

/// `PFADD`. Replies 1 if it has created the key or changed a register. The value grows by at most `DENSE_BYTES`.
fn add(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let (key, elements): (_, Vec<_>) = (limits.key(args.at(1))?, args.from(2).map(copy).collect());
    Ok(Request::edit(key, DENSE_BYTES, move |key, workspace, reply| {
        let before = workspace.buffer.get(key);
        workspace.budget.charge(REGISTERS_STEPS + workspace.buffer.peek(key).len())?;
        let (mut sketch, mut has_changed) = match sketch_of(before.as_ref()) {
            Ok(sketch) => (sketch, before.is_none()),
            Err(refusal) => return refuse(&refusal, reply),
        };
        for element in &elements {
            workspace.budget.charge(ITEM_STEPS + element.len() + sketch.bytes_to_search())?;
            match sketch.add(element) {
                Ok(is_new) => has_changed |= is_new,
                Err(invalid) => return refuse(&invalid.into(), reply),
            }
        }
        if !has_changed || save(key, sketch, workspace, reply) {
            reply.count(has_changed.into());
        }
        Ok(())
    }))
}

fn refuse(refusal: &Refusal, reply: &mut Reply<'_>) -> Result<(), Stop> {
    reply.refusal(refusal);
    Ok(())
}

/// Computes the reply to `PFCOUNT` of one key.
struct Cardinality;

impl ReadCommand for Cardinality {
    fn steps(&self, length: usize) -> usize {
        REGISTERS_STEPS + length
    }

    fn answer(&self, value: Option<&Value>, reply: &mut Reply<'_>) {
        match sketch_of(value).and_then(|sketch| Ok(sketch.count()?)) {
            Ok(count) => reply.integer(count),
            Err(refusal) => reply.refusal(&refusal),
        }
    }
}

/// `PFCOUNT`. With one key it is a plain read. Several keys are read atomically, and their union is counted.
fn count(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    if args.len() == 2 {
        return Ok(Request::costly_read(limits.key(args.at(1))?, Cardinality));
    }
    let keys = limits.keys(args.from(1))?;
    Ok(Request::atomic(keys.clone(), move |workspace, reply| {
        match union_of(&keys, workspace)? {
            Ok(union) => reply.integer(union.count()),
            Err(refusal) => reply.refusal(&refusal),
        }
        Ok(())
    }))
}

/// `PFMERGE`. The first key is the target, and is also one of the sources.
fn merge(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let (target, keys) = (limits.key(args.at(1))?, limits.keys(args.from(1))?);
    Ok(Request::atomic(keys.clone(), move |workspace, reply| {
        let found = union_of(&keys, workspace)?;
        let found = found.and_then(|union| Ok((sketch_of(workspace.buffer.get(&target).as_ref())?, union)));
        let (mut sketch, union) = match found {
            Ok(found) => found,
            Err(refusal) => return refuse(&refusal, reply),
        };
        workspace.budget.charge(REGISTERS_STEPS + union.bytes_to_search())?;
        if let Err(invalid) = sketch.merge(&union) {
            return refuse(&invalid.into(), reply);
        }
        if save(&target, sketch, workspace, reply) {
            reply.ok();
        }
        Ok(())
    }))
}

/// The union of the keys' sketches. The inner error is the reply if one of them is not a valid sketch.
fn union_of(keys: &[Key], workspace: &mut Workspace<'_>) -> Result<Result<Union, Refusal>, Stop> {
    let mut union = Union::default();
    for key in keys {
        workspace.budget.charge(REGISTERS_STEPS + workspace.buffer.peek(key).len())?;
        if let Err(refusal) = sketch_of(workspace.buffer.get(key).as_ref()).and_then(|sketch| Ok(union.add(&sketch)?)) {
            return Ok(Err(refusal));
        }
    }
    Ok(Ok(union))
}
