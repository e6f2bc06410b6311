//! Runs a script: in a state of its own, within bounds.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use bytes::BytesMut;
use mlua::{Function, Lua, LuaOptions, StdLib, Table, Value, Variadic};

use super::super::inline::LineWords;
use super::super::operation::{Fetch, Operation, Workspace};
use super::super::reply::{Reply, Version};
use super::super::request::{Alone, AtOnce, Job, Request};
use super::cache::sha1hex;
use super::call::ScriptCall;
use super::meter::{INSTRUCTIONS_CHECKED_MIN, Meter, NAME};
use super::source::{MEMORY_BYTES_MAX, failed, not_compiled, out_of_memory, without_shebang};
use super::{compile, tools, values};
use crate::api::budget::{Budget, ITEM_STEPS, Stop};
use crate::api::guest::Guest;
use crate::api::local_copy::LocalCopy;
use crate::api::pages::PageSupply;
use crate::api::resp::args::{Args, Limits, Refusal, shown};
use crate::api::resp::commands::{Spec, explained, spec_of};
use crate::api::resp::keyspace::{Keyspace, one_database, several_shards};
use crate::api::scratch::Scratch;

const NOT_ALLOWED: &str = "ERR This Redis command is not allowed from script";

/// What a script may do with keys.
struct Desk<'a> {
    copy: &'a LocalCopy,
    guest: &'a Guest,
    is_read_only: bool,
    scratch: &'a mut Scratch,
    keyspace: &'a Keyspace,
    supply: &'a Arc<PageSupply>,
    key_bytes_max: usize,
    /// In which the script gets replies: see `redis.setresp`.
    version: Version,
}

impl Desk<'_> {
    /// `redis.call`: the reply, as a client would get it.
    fn serve(&mut self, arguments: &[Value], budget: &Budget) -> Result<BytesMut, Stop> {
        // One text may be given many times, and each is copied.
        let bytes: usize = arguments.iter().filter_map(Value::as_string).map(|text| text.as_bytes().len()).sum();
        if bytes > MEMORY_BYTES_MAX {
            return Err(out_of_memory());
        }
        budget.pay(ITEM_STEPS + bytes)?;
        let mut out = BytesMut::new();
        let mut reply = Reply::new(&mut out, self.version);
        match self.understand(arguments) {
            Ok(Request::OnKey(key, single)) => self.apply(&Operation::Single(key, single), budget, &mut reply)?,
            Ok(Request::Alone(Alone::Keys(several))) => self.apply(&Operation::Several(several), budget, &mut reply)?,
            Ok(Request::Alone(Alone::Job(Job { in_script: Some(search), .. }))) => {
                search(self.copy, &Workspace::new(self.scratch, budget, self.keyspace, self.supply, None), &mut reply)?;
            }
            Ok(Request::Publish(publish)) => {
                budget.pay(publish.defer(self.scratch, self.keyspace, self.guest, &mut reply)?)?;
            }
            Ok(Request::AtOnce(AtOnce::Constant(answer))) => answer(&mut reply),
            Ok(Request::AtOnce(AtOnce::Ping(text))) => reply.pong(text.as_deref()),
            Ok(Request::AtOnce(AtOnce::Select(database))) if database == self.keyspace.database() => reply.ok(),
            Ok(Request::AtOnce(AtOnce::Select(_))) => reply.failure(&one_database("a script")),
            Ok(_) => reply.error(NOT_ALLOWED),
            Err(refusal) => reply.error(&refusal.line),
        }
        Ok(out)
    }

    fn understand(&self, arguments: &[Value]) -> Result<Request, Refusal> {
        if arguments.is_empty() {
            return Err(Refusal::new("ERR Please specify at least one argument for this redis lib call"));
        }
        let mut words = LineWords::default();
        for argument in arguments {
            let word = values::argument(argument);
            let not_text = || Refusal::new("ERR Lua redis lib command arguments must be strings or integers");
            words.push(&word.ok_or_else(not_text)?);
        }
        let spec = self.check(words.args())?;
        let (time, value_bytes_max) = (self.scratch.time(), self.scratch.value_bytes_max());
        let limits =
            Limits { key_bytes_max: self.key_bytes_max, value_bytes_max, clock: &|| (time, self.scratch.lead()) };
        (spec.parse)(words.args(), limits)
    }

    fn apply(&mut self, operation: &Operation, budget: &Budget, reply: &mut Reply<'_>) -> Result<(), Stop> {
        for key in operation.keys() {
            if self.scratch.covers(key) {
                continue;
            }
            match self.keyspace.shard_of(key.as_str()) {
                Ok(shard) if *shard == self.copy.shard => self.copy.load(key, self.guest, self.scratch, budget)?,
                other => {
                    reply.failure(&other.err().unwrap_or_else(several_shards));
                    return Ok(());
                }
            }
        }
        let fetch: Fetch<'_> = &|key, scratch| self.copy.load(key, self.guest, scratch, budget);
        let unnamed = Some((&self.copy.shard, fetch));
        operation.apply(&mut Workspace::new(self.scratch, budget, self.keyspace, self.supply, unnamed), reply)
    }

    fn check(&self, args: Args<'_>) -> Result<&'static Spec, Refusal> {
        let spec = spec_of(args).map_err(|refusal| {
            if refusal.line.starts_with("ERR wrong number") {
                return Refusal::new("ERR Wrong number of args calling Redis command from script");
            }
            Refusal::new(explained("ERR Unknown Redis command called from script".to_owned(), &shown(args.at(0))))
        })?;
        if !spec.is_for_scripts {
            return Err(Refusal::new(NOT_ALLOWED));
        }
        if self.is_read_only && (spec.flag == "write" || spec.flag == "pubsub") {
            return Err(Refusal::new("ERR Write commands are not allowed from read-only scripts."));
        }
        Ok(spec)
    }
}

/// Runs a script on the scratch, and answers. An error where it was stopped: then nothing of it may take effect.
pub(in super::super) fn run(
    call: &ScriptCall,
    Workspace { scratch, budget, keyspace, supply, .. }: &mut Workspace<'_>,
    copy: &LocalCopy,
    guest: &Guest,
    reply: &mut Reply<'_>,
) -> Result<(), Stop> {
    if !budget.has_time() {
        return Err(Stop::Spent);
    }
    let (text, is_read_only) = match without_shebang(&call.script) {
        Ok((text, flagged)) => (text, call.is_read_only || flagged),
        Err(refusal) => {
            reply.error(&refusal.line);
            return Ok(());
        }
    };
    let key_bytes_max = guest.config().key_bytes_max;
    let desk = Desk { copy, guest, is_read_only, scratch, keyspace, supply, key_bytes_max, version: Version::Resp2 };
    let meter = Meter::new(guest, budget);
    let ended = perform(call, &text, desk, &meter, reply);
    if !budget.has_time() {
        meter.stop(Stop::Spent);
    }
    match meter.met.get() {
        Some(stop) => Err(stop.clone()),
        None => ended.map_err(|why| failed(&why)),
    }
}

fn perform(
    call: &ScriptCall,
    text: &[u8],
    desk: Desk<'_>,
    meter: &Rc<Meter>,
    reply: &mut Reply<'_>,
) -> mlua::Result<()> {
    let lua = Lua::new_with(StdLib::STRING | StdLib::TABLE | StdLib::MATH, LuaOptions::new())?;
    lua.set_memory_limit(MEMORY_BYTES_MAX)?;
    let desk = RefCell::new(desk);
    lua.scope(|scope| {
        let node = tools::all(&lua, call, meter)?;
        let serve = |arguments: Variadic<Value>| {
            desk.borrow_mut().serve(&arguments, &meter.budget).map_err(|why| meter.stop(why))
        };
        let raising = scope.create_function(move |lua, arguments| match values::of_reply(lua, &serve(arguments)?)? {
            Value::Table(reply) => match values::line(&reply, "err")? {
                Some(line) => Err(tools::refused(line)),
                None => Ok(Value::Table(reply)),
            },
            reply => Ok(reply),
        });
        node.raw_set("call", raising?)?;
        node.raw_set("pcall", scope.create_function(move |lua, arguments| values::of_reply(lua, &serve(arguments)?))?)?;
        let choose = |lua: &Lua, arguments: Variadic<Value>| {
            tools::version(lua, &arguments).map(|version| desk.borrow_mut().version = version)
        };
        node.raw_set("setresp", scope.create_function(choose)?)?;
        let (globals, guard): (Table, Function) = compile::prelude(&lua)?.call(node)?;
        let script = match compile::text(&lua, text, NAME, globals, &meter.budget)? {
            Ok(script) => script,
            Err(why) => {
                reply.error(&not_compiled(&why).line);
                return Ok(());
            }
        };
        meter.watch_over(&lua, INSTRUCTIONS_CHECKED_MIN)?;
        let (is_done, value): (bool, Value) = guard.call(script)?;
        lua.remove_hook();
        match (is_done, &value) {
            (true, value) => values::write(value, desk.borrow().version, meter, reply),
            (false, Value::Table(why)) => {
                reply.error(&told(why, &sha1hex(&call.script))?);
                Ok(())
            }
            // What has no room even to be told.
            (false, _) => Err(mlua::Error::MemoryError(String::new())),
        }
    })
}

/// An error that a script did not catch, in Redis' words.
fn told(why: &Table, script: &str) -> mlua::Result<String> {
    let text = values::line(why, "err")?.unwrap_or_else(|| "ERR unknown error".to_owned());
    let line = why.raw_get::<Value>("line")?.as_integer();
    Ok(match line {
        Some(line) => format!("{text} script: {script}, on {NAME}:{line}."),
        None => format!("{text} script: {script}."),
    })
}
