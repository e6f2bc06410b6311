#!/usr/bin/env python3
"""Writes docs/limits.md from the constants in the Rust sources. With --check, fails if that page is out of date.

The page's text is PAGE, at the end of this file. In it, `{size batch::BODY_BYTES_MAX}` stands for the value of that constant in a file
`batch.rs` or `batch/mod.rs`, in whichever folder. The first word is the format: `count`, `size` or `time`. Arithmetic may follow the name.
"""

import argparse
import ast
import difflib
import operator
import re
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
OUTPUT = ROOT / "docs" / "limits.md"
SOURCE_FOLDERS = ("src", "client/src")

# Only a constant at the start of a line counts: those of functions, types and inline tests are indented.
DEFINITION = re.compile(r"^(?:pub(?:\([^)]*\))? )?const ([A-Z][A-Z0-9_]*): [\w:]+ =\s+([^;]+);", re.MULTILINE)
REFERENCE = re.compile(r"\b(?:(\w+)::)*([A-Z][A-Z0-9_]+)\b")
PLACEHOLDER = re.compile(r"\{(\w+) ([^}]+)\}")

# A Duration is evaluated to milliseconds.
DURATIONS = {"from_millis": 1, "from_secs": 1000, "from_mins": 60_000, "from_hours": 3_600_000}
OPERATORS: dict[type[ast.operator], Callable[[int, int], int]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.Div: operator.floordiv,
    ast.LShift: operator.lshift,
}


class LimitError(Exception):
    """A number of the page cannot be read from the sources."""


@dataclass(frozen=True)
class Constant:
    path: Path
    expression: str

    @property
    def module(self) -> str:
        return self.path.parent.name if self.path.name == "mod.rs" else self.path.stem


Constants = dict[str, list[Constant]]


def read_constants() -> Constants:
    constants: Constants = {}
    for folder in SOURCE_FOLDERS:
        for path in sorted((ROOT / folder).rglob("*.rs")):
            relative = path.relative_to(ROOT)
            if {"tests", "tests.rs"}.isdisjoint(relative.parts):
                for name, expression in DEFINITION.findall(path.read_text(encoding="utf-8")):
                    constants.setdefault(name, []).append(Constant(relative, expression))
    return constants


def find(constants: Constants, module: str | None, name: str, used_in: Path | None) -> Constant:
    """A name without a module means the constant in the file that uses it, or else the only one of that name."""
    named = constants.get(name, [])
    if module:
        found = [constant for constant in named if constant.module == module]
    else:
        found = [constant for constant in named if constant.path == used_in] or named
    if len(found) == 1:
        return found[0]
    wanted = f"{module}::{name}" if module else name
    paths = ", ".join(str(constant.path) for constant in found or named)
    if found:
        raise LimitError(f"{wanted} is ambiguous: it is defined in {paths}")
    raise LimitError(f"{wanted} is gone" + (f"; that name is defined in {paths}" if named else ""))


def calculate(node: ast.expr) -> int:
    match node:
        case ast.Constant(value=int(number)):
            return number
        case ast.BinOp(left, operation, right) if type(operation) in OPERATORS:
            return OPERATORS[type(operation)](calculate(left), calculate(right))
        case ast.Call(ast.Name(function), [argument]) if function in DURATIONS:
            return DURATIONS[function] * calculate(argument)
    raise SyntaxError


def evaluate(constants: Constants, expression: str, used_in: Path | None = None) -> int:
    """The value of a Rust expression of integers, Durations and other constants."""

    def value_of(reference: re.Match[str]) -> str:
        constant = find(constants, reference[1], reference[2], used_in)
        return str(evaluate(constants, constant.expression, constant.path))

    text = re.sub(r" as [ui](?:\d+|size)\b|Duration::", "", " ".join(expression.split()))
    text = re.sub(r"\bu(\d+)::MAX\b", r"((1 << \1) - 1)", text)
    try:
        return calculate(ast.parse(REFERENCE.sub(value_of, text), mode="eval").body)
    except SyntaxError:
        raise LimitError(f"cannot evaluate `{expression}` in {used_in or 'the page'}") from None


def count(number: int) -> str:
    return f"{number // 10**6:,} million" if number >= 10**6 and number % 10**6 == 0 else f"{number:,}"


def size(byte_count: int) -> str:
    for unit, factor in (("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)):
        if byte_count % factor == 0:
            return f"{byte_count // factor:,} {unit}"
    return f"{byte_count:,} bytes"


def time(millis: int) -> str:
    for unit, factor in (("h", 3_600_000), ("min", 60_000), ("s", 1000)):
        if millis % factor == 0:
            return f"{millis // factor:,} {unit}"
    return f"{millis:,} ms"


FORMATS = {"count": count, "size": size, "time": time}


def render(constants: Constants) -> str:
    """The page. Reports all numbers that cannot be read at once, since one moved file usually takes several."""
    errors: list[str] = []

    def fill(placeholder: re.Match[str]) -> str:
        try:
            if placeholder[1] not in FORMATS:
                raise LimitError(f"the format is none of {', '.join(FORMATS)}")
            return FORMATS[placeholder[1]](evaluate(constants, placeholder[2]))
        except LimitError as error:
            errors.append(f"{placeholder[0]}: {error}")
            return ""

    page = PLACEHOLDER.sub(fill, PAGE)
    if errors:
        raise LimitError("\n".join(dict.fromkeys(errors)))
    return page


def main() -> None:
    parser = argparse.ArgumentParser(description="Writes docs/limits.md from the constants in the Rust sources.")
    parser.add_argument("--check", action="store_true", help="write nothing, and fail if the page is out of date")
    check = parser.parse_args().check
    try:
        page = render(read_constants())
    except LimitError as error:
        sys.exit(f"{error}\nCorrect PAGE in docs/limits.py, then run it.")
    if not check:
        OUTPUT.write_text(page, encoding="utf-8")
        return
    written = OUTPUT.read_text(encoding="utf-8") if OUTPUT.exists() else ""
    if written != page:
        changes = difflib.unified_diff(written.splitlines(), page.splitlines(), "written", "wanted", n=0, lineterm="")
        sys.exit("\n".join([*changes, "docs/limits.md is out of date: run docs/limits.py"]))


PAGE = """\
<!-- Written by docs/limits.py from the constants in the source. Edit that script, and run it. -->

# Limits

This page lists how large and how many things can be. A limit is fixed unless its row names a setting.
A request that exceeds a limit gets an error that names the limit, and writes nothing, unless this page says otherwise.

The figures are those of a node without a memory limit. Some are lower on a node with a `memory_max`, above all below 1 GiB: [Memory](guide/memory.md) has those.
See also [quotas that you set](guide/limits.md) and [known shortcomings](known-limits.md).

## Keys and values

| what | at most |
| --- | --- |
| name of an org or namespace | {count types::NAME_BYTES_MAX} characters of `A-Z a-z 0-9 . _ @ -`, beginning with a letter or digit |
| key | {size config::KEY_BYTES_MAX}; `store.key_size_max` raises it up to {size types::KEY_BYTES_LIMIT} |
| string, element, stream entry or published message | {size config::VALUE_BYTES_MAX}; `store.value_size_max` raises it up to {size types::VALUE_BYTES_LIMIT} |
| a shard (the keys of one `org/namespace`), and all shards together | what fits on [a voter's disk](operations.md#size), or a [quota](guide/limits.md) |
| elements of a collection | {count convert::ELEMENTS_MAX} |
| the time at which a field of a hash expires | the year 4199, as in Redis |
| fields of a stream entry | {count records::STREAM_FIELDS_MAX} |
| name of a stream's consumer or consumer group | {size records::STREAM_NAME_BYTES_MAX} |

- Over HTTP, any request for a key that is too long is refused. Redis commands that read such a key, delete it whole or change its expiry treat it as absent.
- A large value takes longer to write. So unless you set a timeout, a write gets one more second for each {size transact::BYTES_PER_SECOND}.
- An element of a collection may be slightly larger than a string. That leaves room for [what a queue library adds to a job](guide/collections.md#large-jobs).
  A published message may also be up to an eighth larger.

## Transactions

These limits also apply to `MULTI`, scripts and other atomic commands on several keys, such as `MSET` and `DEL`.
A large collection is [stored in *pages*](guide/collections.md#size-and-cost), and each page that a command writes counts as a key.

A transaction has to stay within all three limits on bytes below.

| what | at most |
| --- | --- |
| keys, including those of `WATCH` | {count transaction::TRANSACTION_KEYS_MAX}, all in one shard. A transaction of more than {count transaction::BASELINE_KEYS_MAX} [prevents a rollback to an older release](upgrading.md#what-prevents-a-rollback) |
| bytes that it sends: the names of its keys, and the values that it writes or compares | {size transaction::TRANSACTION_BYTES_MAX} |
| its keys and new values, plus the stored values that it reads and leaves unchanged | {size heavy::BUNDLE_BYTES_MAX}. This does not apply to a transaction that only reads |
| the stored values of all its keys when it begins, whether it reads, replaces or deletes them | {size transaction::FOUND_BYTES_MAX} |
| entries in each of `if`, `then` and `else` of an [HTTP transaction](guide/transactions.md#over-http) | {count transaction::TRANSACTION_PARTS_MAX} |
| commands between `MULTI` and `EXEC` | {count admission::QUEUE_MAX}, of {size admission::QUEUE_BYTES_MAX} together |
| time, unless you set a timeout | `timeouts.propose`. A large transaction gets one more second for each {count transact::KEYS_PER_SECOND} keys and each {size transact::BYTES_PER_SECOND}, up to {time settings::TIMEOUT_MAX} in all |
| all messages that it publishes, together | {size transaction_buffer::MESSAGES_BYTES_MAX} more than `store.value_size_max` |
| pending stream entries that one command changes | about 500,000, or 16,000 if consumers and groups have the longest names |

## Redis commands

| what | at most |
| --- | --- |
| databases | {count args::DATABASES} |
| all arguments of a command | {size connection::COMMAND_BYTES_MAX}, or twice the largest value if that is more. A longer command gets an error, and the connection stays open |
| a reply, also that of `DUMP` | {size reply::REPLY_BYTES_MAX} |
| the result of a union, in which each member counts 64 bytes more than its size | {size reply::REPLY_BYTES_MAX} |
| pattern or channel | 4 × `store.key_size_max` + 64 bytes |
| keys that one `SCAN` looks at, whatever `COUNT` says | {count rows::PAGE_ITEMS_MAX} |
| elements that one `HSCAN`, `SSCAN` or `ZSCAN` returns | {count scans::COUNT_MAX} |
| keys of a blocking pop, or streams of one read | {count operation::WAITED_KEYS_MAX} |
| time for `KEYS`, for `LCS`, or for matching the pattern of a `SCAN` | {time settings::TIMEOUT_MAX} |
| the lengths of the two strings of `LCS`, multiplied | {count lcs::PAIRS_MAX}, as in Redis |
| a number in `INCRBYFLOAT` | {count float::TEXT_BYTES_MAX} characters, as in Redis |
| names in `COMMAND`, `CONFIG GET` or `INFO` | {count args::TOPICS_MAX}, of {size args::TOPICS_BYTES_MAX} together |
| `MONITOR` | {count monitor_feeds::MONITORS_MAX} connections at once. It shows {size monitor::ARGUMENT_BYTES_MAX} of an argument, and about {size monitor::LINE_BYTES_MAX} of a command |
| a value of `CLIENT SETNAME` or `CLIENT SETINFO` | {size client::CLIENT_NAME_BYTES_MAX} |
| `CLIENT TRACKING` | {count tracking::PREFIXES_MAX} prefixes and {count tracking::SHARDS_MAX} namespaces per connection; {count tracker::PREFIXES_MAX} prefixes per namespace |

- `SLOWLOG` keeps the last {count slow_log::ENTRIES_MAX} commands that took {time slow_log::SLOW_LOG_THRESHOLD} or more.
- A client that uses `CLIENT TRACKING` is told to drop its whole cache once {size invalidations::BYTES_MAX} of invalidations wait for it.
  The same happens after one read of more than {count tracking::KEYS_MAX} keys.
- With `NOLOOP`, a client gets no invalidations for its own writes. The node remembers a connection's last {count own_writes::REMEMBERED_WRITES_MAX} writes of keys for that.
  The client still gets invalidations for older ones, and for a command that names more than {count own_writes::COMMAND_KEYS_MAX} keys.

The node closes a connection that exceeds one of these:

| what | at most |
| --- | --- |
| a command, even one that would be refused for its size anyway | {count parse::ARGS_MAX} arguments, {size parse::BULK_BYTES_LIMIT} in one argument, or a line of {size parse::INLINE_BYTES_MAX} |
| time to send the rest of a command | {time serve::HALF_SENT_TIMEOUT} |
| replies that the client has not read | {size backlog::REPLIES_BYTES_MAX} for one client (`socket.replies_size_max`), and {size backlog::REPLIES_TOTAL_BYTES_MAX} for all clients (`socket.replies_total_size_max`) |
| lines that wait for a `MONITOR` client that already has {size connection::OUTPUT_BYTES_MAX} of unread replies | {size monitor_feeds::WAITING_BYTES_MAX} |
| work to match one key against a subscribed pattern of keyspace notifications | {count notifications::MATCH_STEPS_MAX} steps |

## Scripts

| what | at most |
| --- | --- |
| one run | {count meter::INSTRUCTIONS_MAX} Lua instructions. It must also end within `timeouts.propose`, and fit in its [memory](guide/memory.md#large-commands) |
| nesting of a reply | {count values::DEPTH_MAX} levels |
| values that `unpack` returns | 7,980 |
| values that one call of a library function returns | {count native::RESULTS_MAX} |
| elements that `table.insert` or `table.remove` moves | about 4 million |
| Lua patterns | {count patterns::CAPTURES_MAX} captures, {count patterns::DEPTH_MAX} levels |
| `cjson`, `cmsgpack`, `struct` | {size native::TEXT_BYTES_MAX} of output, and {count native::DEPTH_MAX} levels of nesting. As in Redis, `cmsgpack.pack` writes nil for a table nested more than {count cmsgpack::PACKED_DEPTH_MAX} levels deep |
| a line of `redis.log` | cut at {size host_functions::LOG_BYTES_MAX} |

## Messages and watches

| what | at most |
| --- | --- |
| subscriptions of a node | as [memory](guide/memory.md) allows |
| subscriptions of a connection | {count pubsub::SUBSCRIPTIONS_MAX}. Of these, {count notifications::SUBSCRIPTIONS_MAX} may match [keyspace notifications](guide/watch.md#over-the-redis-protocol). Any pattern that begins with a wildcard counts as one of those |
| patterns of a namespace that are equal up to their first wildcard | {count hub::PATTERNS_ALIKE_MAX} |
| work to match one message against all patterns | {count routes::MATCH_STEPS_MAX} steps, about one per byte |
| messages that wait for another node before their publishers pause | {size send_queue::CONGESTED_BYTES}, or {count send_queue::CONGESTED_DELIVERIES} deliveries |
| [watches](guide/watch.md) on a node | {count feed::WATCHERS_MAX}, with {count feed::WATCHED_PREFIXES_MAX} prefixes in all. A connection that subscribes to keyspace notifications counts as one watch |
| changes kept for resuming a watch | {count feed::FEED_EVENTS_MAX} changes or {size feed::FEED_BYTES_MAX}. A shard's changes are kept until {time feed::KEPT_FOR} after its last watch has ended |

## HTTP

| what | at most |
| --- | --- |
| request line and headers | {size http::HEAD_BYTES_MAX}, with {count http::HEADERS_MAX} headers |
| path and query | {size http::TARGET_BYTES_MAX} |
| versions in one condition, such as `If-Match` | {count update::VERSIONS_MAX} |
| time that a connection may be idle | {time http::HEAD_TIMEOUT} |
| time to send a body | {time request::BODY_WITHIN}, with no pause of {time request::BODY_TIMEOUT} |
| `?timeout=` | {time settings::TIMEOUT_MAX} |
| batch | {count batch::OPS_MAX} operations, a body of {size batch::BODY_BYTES_MAX} |
| body of a transaction | {size txn::BODY_BYTES_MAX} |
| values that a batch or transaction returns | {size batch::BATCH_REPLY_BYTES_MAX}. Each further get has 413 as its result |
| a collection as JSON | {size assemble::ASSEMBLED_BYTES_MAX}; {count typed::STRINGS_MAX} strings in a `PUT` |
| time that an [upload](guide/http.md#uploads) may be idle | {time upload::UPLOAD_IDLE_MAX} |
| one page of a [list of keys](guide/http.md#lists) | {count list::PAGE_KEYS_MAX} keys, {size list::PAGE_BYTES_MAX} |
| a list of an org's keys that comes whole, without pages | {size list::ORG_LIST_BYTES_MAX} |
| time to read a list that comes whole | {time list::LIST_WAIT_MAX}, with no pause of {time list::LIST_STALL_MAX} |
| a [lock](guide/locks.md#over-http) | a `wait` of {time locks::WAIT_MAX}, a `ttl` from {time locks::TTL_MIN} to {time locks::TTL_MAX}, a holder's name of {size locks::HOLDER_BYTES_MAX} |

## Load on one node

These limits bound how much a node does at once. A request that exceeds one waits, or gets `BUSY` (503), and a retry can succeed.
"Half for one org" means that a single org can take only half, so that others still get their turn.

| what | at most |
| --- | --- |
| connections | {count listener::CONNECTIONS_MAX} (`socket.connections_max`). Clients that have yet to show a token can take half |
| shards whose files are open at one moment | {count config::OPEN_SHARDS_MAX}. This is no limit on the number of shards: the node closes the least recently used file to open another |
| writes and quorum reads in flight | {count clients::CLIENTS_MAX}, of which {count quorum::INPUTS_MAX} may be queued |
| committed changes that are not yet in their shards' files | {count context::APPLY_BACKLOG_FRAMES_MAX} |
| commands in flight on a Redis connection | {count connection_in_flight::COMMANDS_MAX}. Further ones wait unread. While an org has {count org_in_flight::ORG_COMMANDS_MAX} in flight, or the node {count org_in_flight::NODE_COMMANDS_MAX}, a connection may start only a few at a time |
| scripts and long transactions | {count service::COMPUTATIONS_MAX} at once, half for one org |
| other long computations | {count service::COMPUTATIONS_MAX} at once, half for one org |
| commands that change thousands of elements | {count service::COMPUTATIONS_MAX} at once, half for one org |
| reads of many keys, such as `KEYS` | {count service::BLOCKING_JOBS_MAX} at once, half for one org |
| keys that blocked clients wait for | {count feed::KEY_WATCHES_MAX}, half for one org |
| lists of a shard's keys that come whole, and the snapshots with which watches begin | {count config::OPEN_SHARDS_MAX} at once, half for one org, and {count readers::LIST_READERS_MAX} of one shard. A further one waits up to {time list::SNAPSHOT_PERMIT_TIMEOUT} |
| lists of an org's keys that come whole | {count service::ORG_LISTS_MAX} at once |
| shards being copied for backups | {count service::COPIES_MAX} at once. A further one waits up to {time backup::COPY_PERMIT_TIMEOUT} |

If the process may open only [few files](operations.md#size), the node allows fewer connections and fewer open shards.

A [pod without a copy](guide/observers.md#copy-or-not) of a shard has its commands run by a voter that stores the shard. These limits apply to that:

| what | at most |
| --- | --- |
| requests with reads that the pod has under way at voters | {count service::REMOTE_READS_MAX} at once, half for one org |
| the reply of a write that a voter runs for the pod, together with the names of its keys | {size transaction::TRANSACTION_BYTES_MAX / 4}, or less under a [`memory_max`](guide/memory.md). If the reply is longer, the pod runs the command itself, which is slower |
| an observer's blocked pops that wait at a shard's [home](guide/promises.md#keys-that-several-nodes-write), the voter that runs its writes | {count standing::GROUPS_MAX} in each of {count standing::SHARDS_MAX} shards. Clients that have sent the very same command count as one. Further pops wait on the observer, and get their elements a little later |

## Cluster and configuration

| what | at most |
| --- | --- |
| [voters](guide/voters.md), the nodes that vote on writes | {count membership::VOTERS_MAX} |
| [observers](guide/observers.md), the nodes that do not | {count membership::OBSERVERS_MAX} |
| addresses in `peer.seeds` | {count settings::SEEDS_MAX} |
| shards that you have pinned to certain voters with `outrigger migrate` | {count quorums::PINS_MAX} |
| [flushed shards](guide/promises.md#delete-a-whole-shard) whose old rows are still being removed | {count flushes::FLUSHED_SHARDS_MAX}. The keys of a further shard are deleted one by one. Removal can end only while all voters that store the shard are running |
| keys in the cluster's key file | {count identity::KEYS_MAX} |
| configuration file | {size config::FILE_BYTES_MAX} |
| access rules | {count rules::RULES_MAX}, each with {count rules::RULE_ITEMS_MAX} uids, gids, orgs or namespaces |
| tokens in a file | {count token::FILE_TOKENS_MAX}, of {count token::TOKEN_BYTES_MIN} to {count token::TOKEN_BYTES_MAX} characters |
| quotas | {count limits::LIMITS_MAX} entries for orgs, and as many for shards |
| shards in a scheduled backup | {count format::SAVED_SHARDS_MAX} |
| log lines that wait because standard error is read too slowly | {size stderr::QUEUE_BYTES_MAX}. Further lines are dropped |
| [traces](guide/traces.md) | {count span::QUEUED_SPANS_MAX} queued spans, {count traced::UPDATES_MAX} writes followed at once, a `tracestate` of {size context::STATE_BYTES_MAX}, {size settings::RESOURCE_BYTES_MAX} of resource attributes |
"""

if __name__ == "__main__":
    main()
