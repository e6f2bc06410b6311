//! `DUMP` and `RESTORE`: exchange values with Redis, in the serialization format of its RDB files. Pure.
//!
//! ```text
//!   type │ object │ version of the format, 2 bytes │ CRC-64 of all before it, 8 bytes
//! ```
//!
//! A small collection is *flat*: one value. A large one is *paged*: its key holds a *head*, and its elements are in further rows. CPU work
//! is charged to a budget, in *steps* of about a nanosecond.

use super::collections::ELEMENT_MEMORY_BYTES;
use super::expiry::{TtlOrigin, Unit, expiry};
use super::spec::{O_LENGTH, ONE_KEY, Spec};
use crate::api::admission::budget::{ITEM_STEPS, Stop};
use crate::api::admission::work_memory::MemoryUse;
use crate::api::error::ApiError;
use crate::api::resp::args::{Args, Limits, OptionReader, Refusal, integer, syntax};
use crate::api::resp::invalid_arguments::BUSY_KEY;
use crate::api::resp::reply::{REPLY_BYTES_MAX, Reply};
use crate::api::resp::request::Request;
use crate::api::resp::views::{OutcomeReply, PagedReadCommand, ReadCommand};
use crate::api::resp::workspace::Workspace;
use crate::clock::ClockOffset;
use crate::collections::RawCollection;
use crate::collections::rdb::file::CHECKSUM;
use crate::collections::rdb::{self, Unreadable};
use crate::collections::stream::STREAM_NAME_BYTES_MAX;
use crate::memory::MemoryBounds;
use crate::store::field_expiry::{with_cluster_times, with_dates, with_key_expiry};
use crate::store::update::{Change, Condition, Update, Verdict};
use crate::types::{Expiry, FieldTimes, InvalidInput, Key, Value};

/// Each row reads `Spec::new(name, arity, flag, key positions, parser).about(group, first Redis version, complexity, summary)`. The arity
/// counts the command's name, and a negative one is a minimum. A parser takes the arguments `a` and the size limits `l`.
#[rustfmt::skip]
pub(super) static COMMANDS: &[Spec] = &[
    Spec::new("dump", 2, "readonly", ONE_KEY, |a, l| Ok(Request::costly_read(l.key(a.at(1))?, Dump(l.clock_offset()))))
        .about("generic", "2.6.0", O_LENGTH, "A value as RESTORE takes it, here or in Redis"),
    Spec::new("restore", -4, "write", ONE_KEY, restore)
        .about("generic", "2.6.0", O_LENGTH, "Sets a key to what DUMP returned, here or in Redis")
        .costs(restore_steps),
];

/// The format version that every Redis since 2.6 reads. Sorted sets need Redis 4, whatever the version says.
const VERSION: u16 = 6;
/// The most bytes by which the dump of a string is longer than the string.
const DUMP_OVERHEAD_BYTES_MAX: usize = 16;
/// The first byte of the dump of a string.
const STRING_TYPE: u8 = 0;

/// The reply of a `RESTORE` without `REPLACE`, whose condition is that the key is absent.
const OK_OR_BUSY_KEY: &OutcomeReply = &OutcomeReply::of(|outcome, reply| match outcome.verdict {
    Verdict::ConditionFailed => reply.error(BUSY_KEY),
    _ => reply.ok(),
});

/// The highest compression ratio of LZF, which Redis uses: 3 bytes can stand for 264. A dump expands to at most this multiple of its
/// length, unless it is that of a stream.
const EXPANSION_FACTOR_MAX: usize = 88;
/// If its elements are short, unpacked data takes this multiple of its size in memory until it is split into pages.
const MEMORY_FACTOR: usize = 6;

/// The cost, in steps of the work budget, of decoding a dump of this size. It is high because a dump may be compressed.
pub(super) fn restore_steps(bytes: usize) -> usize {
    ITEM_STEPS + 128 * bytes
}

/// The read that `DUMP` does. `ReadCommand` answers from a value in one row, and `PagedReadCommand` from a large collection with its pages.
/// The times of fields are dumped as dates.
struct Dump(ClockOffset);

impl ReadCommand for Dump {
    fn steps(&self, length: usize) -> usize {
        3 * length
    }

    fn answer(&self, value: Option<&Value>, reply: &mut Reply<'_>) {
        reply.bulk_or_nil(value.map(|value| dump(&with_dates(value.clone(), self.0))).as_deref());
    }

    fn as_paged(&self) -> Option<&dyn PagedReadCommand> {
        Some(self)
    }
}

impl PagedReadCommand for Dump {
    fn reply_bytes(&self, head: &Value) -> usize {
        RawCollection::without_pages(head).map_or(0, |form| form.approximate_bytes())
    }

    fn answer_paged(&self, head: &Value, workspace: &Workspace<'_>, reply: &mut Reply<'_>) -> Result<(), Stop> {
        let flat = workspace.flattened(head, REPLY_BYTES_MAX)?;
        self.answer(Some(&Value::from(flat.bytes().clone()).with_type(head.value_type())), reply);
        Ok(())
    }
}

/// What `DUMP` answers for a value.
fn dump(value: &Value) -> Vec<u8> {
    let mut dumped = rdb::write(value.value_type(), &value.clone().into_bytes());
    dumped.extend(VERSION.to_le_bytes());
    dumped.extend(CHECKSUM.checksum(&dumped).to_le_bytes());
    dumped
}

/// The options of `RESTORE`.
struct RestoreOptions {
    replaces: bool,
    /// What the time to live counts from.
    since: TtlOrigin,
}

fn parse_restore_options(args: Args<'_>) -> Result<RestoreOptions, Refusal> {
    let (mut replaces, mut since) = (false, TtlOrigin::Now);
    let mut options = OptionReader::new(args, 4);
    // These options give the usage statistics of a value in Redis, which are of no use here.
    let (mut has_idle_time, mut has_frequency) = (false, false);
    while options.remaining() > 0 {
        if options.take_flag("REPLACE") {
            replaces = true;
        } else if options.take_flag("ABSTTL") {
            since = TtlOrigin::Epoch;
        } else if !has_frequency && options.take_with_operands("IDLETIME", 1) {
            has_idle_time = true;
            if integer(options.next_arg())? < 0 {
                return Err(Refusal::new("ERR Invalid IDLETIME value, must be >= 0"));
            }
        } else if !has_idle_time && options.take_with_operands("FREQ", 1) {
            has_frequency = true;
            if !(0..=255).contains(&integer(options.next_arg())?) {
                return Err(Refusal::new("ERR Invalid FREQ value, must be >= 0 and <= 255"));
            }
        } else {
            return Err(syntax());
        }
    }
    Ok(RestoreOptions { replaces, since })
}

/// `RESTORE key ttl dump [options]`
fn restore(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let (key, dumped) = (limits.key(args.at(1))?, args.at(3));
    let RestoreOptions { replaces, since } = parse_restore_options(args)?;
    // Without `REPLACE`, Redis reports an existing key before a bad time to live or a bad dump, so the key has to be read first.
    let refuse = |key, refusal| if replaces { Err(refusal) } else { Ok(Request::error_if_key_absent(key, refusal)) };
    let expires = match expiry_of(args, since, limits) {
        Ok(expires) => expires,
        Err(refusal) => return refuse(key, refusal),
    };
    match decode_dump(dumped, limits.value_bytes_max) {
        Ok(value) => {
            let (condition, answer) = if replaces {
                (Condition::Always, OutcomeReply::OK_OR_NIL)
            } else {
                (Condition::Absent, OK_OR_BUSY_KEY)
            };
            // Reading the clock has a transaction decode the dump once more.
            let value =
                if FieldTimes::of(&value).is_some() { with_cluster_times(value, limits.clock_offset()) } else { value };
            Ok(Request::write(key, Update { condition, change: Change::Put(with_key_expiry(value, expires)) }, answer))
        }
        Err(Unreadable::TooLarge { .. }) if dumped.first() != Some(&STRING_TYPE) => {
            Ok(restore_large(key, dumped.to_vec(), expires, replaces))
        }
        Err(why) => refuse(key, refusal_of(why, limits.value_bytes_max)),
    }
}

/// Restores a collection that is too large for one value. This is a `Request::atomic` and not a `Request::edit`, which states its growth
/// in advance, because a quota has to count the dump's expanded size.
fn restore_large(key: Key, dumped: Vec<u8>, expires: Option<Expiry>, replaces: bool) -> Request {
    Request::atomic(vec![key.clone()], move |workspace, reply| {
        let key = &key;
        if !replaces && workspace.buffer.get(key).is_some() {
            reply.error(BUSY_KEY);
            return Ok(());
        }
        workspace.require_long_timeout()?;
        workspace.budget.charge(restore_steps(dumped.len()))?;
        let MemoryBounds { transaction: max, command_data: elements_memory_max, .. } =
            *workspace.resources.memory_bounds();
        // Reserve memory for the worst case. A stream can expand beyond `EXPANSION_FACTOR_MAX`, because its dump names a field only once
        // for a hundred entries.
        let unpacked = if rdb::is_stream(&dumped) { max } else { max.min(EXPANSION_FACTOR_MAX * dumped.len()) };
        workspace.reserve_memory(MemoryUse::Copies, MEMORY_FACTOR * unpacked)?;
        let members_max = elements_memory_max / ELEMENT_MEMORY_BYTES;
        let flat = match decode_dump_within(&dumped, max, members_max) {
            Ok(flat) => with_cluster_times(flat, workspace.buffer.clock_offset()),
            Err(Unreadable::TooLarge { .. }) => {
                let why = format!(
                    "RESTORE takes a collection of at most {max} bytes, and {members_max} fields or members ([node] memory_max); nothing was written"
                );
                return Err(ApiError::TooLarge(why).into());
            }
            Err(why) => {
                reply.refusal(&refusal_of(why, max));
                return Ok(());
            }
        };
        let form = RawCollection::flat(&flat).unwrap_or_default();
        workspace.resources.check_added_size(flat.value_type(), form.largest_element_bytes(flat.value_type()))?;
        // Split the collection into pages, which are written when the command ends, and get its head.
        let is_first_change = true;
        let head = workspace.encode_collection(&form, flat.value_type(), is_first_change)?;
        workspace.buffer.put(key, Some(with_key_expiry(head, expires)));
        workspace.buffer.add_keyspace_event(key, "restore");
        reply.ok();
        Ok(())
    })
}

fn expiry_of(args: Args<'_>, since: TtlOrigin, limits: Limits<'_>) -> Result<Option<Expiry>, Refusal> {
    match integer(args.at(2))? {
        0 => Ok(None),
        ..0 => Err(Refusal::new("ERR Invalid TTL value, must be >= 0")),
        millis => expiry("restore", millis, Unit::Millis, since, limits).map(Some),
    }
}

/// Decodes the output of `DUMP`, from here or from Redis. `bytes_max` bounds the time that this takes.
fn decode_dump(dumped: &[u8], bytes_max: usize) -> Result<Value, Unreadable> {
    decode_dump_within(dumped, bytes_max, usize::MAX)
}

/// Like `decode_dump`, and also bounds the number of fields or members, which have to be sorted in memory.
fn decode_dump_within(dumped: &[u8], bytes_max: usize, members_max: usize) -> Result<Value, Unreadable> {
    if dumped.len() > bytes_max.saturating_add(DUMP_OVERHEAD_BYTES_MAX) {
        return Err(Unreadable::TooLarge { bytes: dumped.len() });
    }
    let (checked, checksum) = dumped.split_last_chunk::<8>().ok_or(Unreadable::WrongChecksum)?;
    if CHECKSUM.checksum(checked) != u64::from_le_bytes(*checksum) {
        return Err(Unreadable::WrongChecksum);
    }
    let (object, _version) = checked.split_last_chunk::<2>().ok_or(Unreadable::WrongChecksum)?;
    rdb::read_within(object, bytes_max, members_max).map(|(kind, bytes)| Value::from(bytes).with_type(kind))
}

fn refusal_of(why: Unreadable, max: usize) -> Refusal {
    match why {
        Unreadable::WrongChecksum => Refusal::new("ERR DUMP payload version or checksum are wrong"),
        Unreadable::Malformed => Refusal::new("ERR Bad data format"),
        Unreadable::OtherType | Unreadable::ExpiringFields => {
            ApiError::Invalid("Bad data format: this type cannot be restored here".to_owned()).into()
        }
        Unreadable::LongName => ApiError::Invalid(format!(
            "Bad data format: a name has at most {STREAM_NAME_BYTES_MAX} bytes in a stream; remove that group or consumer first"
        )).into(),
        Unreadable::TooLarge { bytes } => ApiError::from(InvalidInput::ValueTooLarge { bytes, max }).into(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MAX: usize = 1 << 20;

    /// Makes a dump of an object by appending the version and a valid checksum.
    fn with_trailer(object: &[u8]) -> Vec<u8> {
        let mut dumped = [object, &VERSION.to_le_bytes()].concat();
        dumped.extend(CHECKSUM.checksum(&dumped).to_le_bytes());
        dumped
    }

    /// The first dump is from Redis 2.6, the others from 7.0.
    #[test]
    fn what_redis_dumped_is_read() {
        let from_redis_2_6 = b"\x00\x01v\x06\x00\x07\xe5\xa62\xecm\xb6]";
        let dumps: &[(&[u8], &str)] = &[
            (from_redis_2_6, "v"),
            (b"\x00\x01v\n\x00\x91\x08\xce\xb2\x198\x8a\xce", "v"),
            (b"\x00\xc0\x0c\n\x00<*\xf8Q\\\x04\xbc\xd5", "12"),
            (b"\x00\xc1\xd4\xfe\n\x00\xc6\xc4\x86#\xfe\xbe\xde.", "-300"),
            (b"\x00\xc2p\x11\x01\x00\n\x00\x01\xa4\x08\xfe\x950\x95\xa5", "70000"),
            (b"\x00\xc3\n@P\x02aba\xe0B\x01\x01ab\n\x00\x94\x9d_\x0e\xb1\xde\xa4E", &"ab".repeat(40)),
        ];
        for (dumped, value) in dumps {
            assert_eq!(decode_dump(dumped, MAX).unwrap().as_bytes(), value.as_bytes());
        }
        assert_eq!(dump(&"v".into()), from_redis_2_6);
    }

    #[test]
    fn malformed_dumps_are_refused() {
        let line = |dumped: &[u8]| refusal_of(decode_dump(dumped, 100).unwrap_err(), 100).line;
        assert_eq!(line(b""), "ERR DUMP payload version or checksum are wrong");
        assert_eq!(line(b"\x00\x01w\x06\x00\x07\xe5\xa62\xecm\xb6]"), "ERR DUMP payload version or checksum are wrong");
        // Type 7 is a module's.
        assert_eq!(line(&with_trailer(b"\x07\x01\x01v")), "ERR Bad data format: this type cannot be restored here");
        // Strings: no length, too few bytes, an unknown encoding, a back-reference before the start, and a cut-off compressed literal.
        for object in [&b"\x00"[..], b"\x00\x02v", b"\x00\xc4v", b"\x00\xc3\x02\x03\x20\x00", b"\x00\xc3\x01\x01\x05"] {
            assert_eq!(line(&with_trailer(object)), "ERR Bad data format", "{object:?}");
        }
        // A compressed string that claims to expand to 4 GiB is refused before any memory is allocated for it.
        assert!(
            line(&with_trailer(b"\x00\xc3\x02\x80\xff\xff\xff\xff\x20\x00")).contains("more than value_size_max"),
            "the claimed size must be refused"
        );
    }

    /// Regression test: a dump of 0.9 MB took 560 MiB before it was refused.
    #[test]
    fn a_dump_is_refused_once_it_has_unpacked_to_the_bound() {
        // A list (type 1) or a set (type 2) of 256 elements, each the integer 1.
        let of_ones = |form: u8| with_trailer(&[&[form, 0x41, 0x00][..], &b"\xc0\x01".repeat(256)].concat());
        // Each element counts 5 bytes. Reading stops at the first one over the limit: the 201st here, and the set's 11th below.
        assert_eq!(decode_dump(&of_ones(1), 1_000), Err(Unreadable::TooLarge { bytes: 1_005 }));
        assert!(decode_dump_within(&of_ones(1), MAX, 10).is_ok(), "a list has no names to sort");
        assert_eq!(decode_dump_within(&of_ones(2), MAX, 10), Err(Unreadable::TooLarge { bytes: 55 }));
    }

    proptest! {
        #[test]
        fn a_value_survives_dump_and_restore(value in proptest::collection::vec(any::<u8>(), 0..20_000)) {
            let value = Value::from(bytes::Bytes::from(value));
            prop_assert_eq!(decode_dump(&dump(&value), MAX).unwrap(), value);
        }

        /// A client can put a right checksum on anything.
        #[test]
        fn arbitrary_bytes_cause_no_panic(object in proptest::collection::vec(any::<u8>(), 0..40), is_compressed: bool) {
            let head: &[u8] = if is_compressed { b"\x00\xc3" } else { b"\x00" };
            let _ = decode_dump(&with_trailer(&[head, &object].concat()), MAX);
        }
    }
}
