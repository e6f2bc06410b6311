//! Commands on the members of a set. Unions and the like are in `algebra.rs`, random members in `random_members.rs`.
//!
//! `spec.rs` explains the rows of `COMMANDS`. An arity counts the command's name, and a negative one is a minimum.
//! `read` and `edit_request` (`typed.rs`) run a closure on the set that argument 1 names. `ReadCost` is the cost class of a read, and `QuotaGrowth`
//! is what an edit counts against the quota. The string passed when saving, such as `"sadd"`, names the keyspace notification.

use super::listing::write_members;
use super::typed::{QuotaGrowth, ReadCost, command_fn, edit_request, length, read};
use crate::api::resp::args::{Args, Limits, Refusal};
use crate::api::resp::commands::spec::{O_1, O_LENGTH, O_LOG, O_NAMES, ONE_KEY, Spec, TWO_KEYS};
use crate::api::resp::reply::Reply;
use crate::api::resp::request::Request;
use crate::collections::{Collection as _, Set};

#[rustfmt::skip]
pub(in crate::api::resp::commands) static COMMANDS: &[Spec] = &[
    Spec::new("sadd", -3, "write", ONE_KEY, add)
        .about("set", "1.0.0", O_LOG, "Adds members"),
    Spec::new("srem", -3, "write", ONE_KEY, remove)
        .about("set", "1.0.0", O_LOG, "Removes members"),
    Spec::new("scard", 2, "readonly", ONE_KEY, length::<Set>)
        .about("set", "1.0.0", O_1, "How many members there are"),
    Spec::new("smembers", 2, "readonly", ONE_KEY, |a, l| read(a, l, ReadCost::ALL, |set, _, reply| write_members(set, reply)))
        .about("set", "1.0.0", O_LENGTH, "All members"),
    Spec::new("sismember", 3, "readonly", ONE_KEY, |a, l| read(a, l, ReadCost::Lookup, contains))
        .about("set", "1.0.0", O_LOG, "Whether there is such a member"),
    Spec::new("smismember", -3, "readonly", ONE_KEY, contains_each)
        .about("set", "6.2.0", O_NAMES, "Whether there are such members"),
    Spec::new("smove", 4, "write", TWO_KEYS, move_member)
        .about("set", "1.0.0", O_LOG, "Moves a member from one set to another"),
];

fn add(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    edit_request(args, limits, QuotaGrowth::Arguments, |set: &Set, context, reply| {
        context.save_if_resized_and_reply(set, &set.with(context.args.from(2)), "sadd", reply)
    })
}

fn remove(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    edit_request(args, limits, QuotaGrowth::Nothing, |set: &Set, context, reply| {
        context.save_if_resized_and_reply(set, &set.without(context.args.from(2)), "srem", reply)
    })
}

fn contains(set: &Set, args: Args<'_>, reply: &mut Reply<'_>) {
    args.from(2).for_each(|member| reply.count(set.contains(member).into()));
}

fn contains_each(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    read(args, limits, ReadCost::Lookup, |set, args, reply| {
        reply.array(args.len() - 2);
        contains(set, args, reply);
    })
}

/// `SMOVE source destination member`, as one transaction on both keys.
fn move_member(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let (from, to) = (limits.key(args.at(1))?, limits.key(args.at(2))?);
    let keys = vec![from.clone(), to.clone()];
    let run = command_fn(args, move |args, workspace, reply| {
        let (source, member) = (workspace.open_and_charge::<Set>(&from)?, args.at(3));
        // If the source is empty, the destination is not read, so its type causes no error.
        let target = if source.is_empty() { Set::default() } else { workspace.open_and_charge(&to)? };
        let is_member = source.contains(member);
        if is_member && from != to {
            // These writes only move data, so a full quota allows them.
            workspace.buffer.set_removing_or_moving(true);
            if !target.contains(member) {
                workspace.save(&to, &target.with([member]), "sadd")?;
            }
            workspace.save(&from, &source.without([member]), "srem")?;
        }
        reply.count(is_member.into());
        Ok(())
    });
    Ok(Request::atomic(keys, run))
}
