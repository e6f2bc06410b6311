//! The command that undoes a pop. Pure.

use crate::api::resp::args::Args;
use crate::api::resp::inline::OwnedArgs;
use crate::api::resp::parse::parse_i64;

/// Each non-blocking pop, and the command that puts its elements back.
const UNDOING_COMMANDS: [(&str, &str); 7] = [
    ("lpop", "LPUSH"),
    ("rpop", "RPUSH"),
    ("lmpop", "LPUSH"),
    ("zpopmin", "ZADD NX"),
    ("zpopmax", "ZADD NX"),
    ("zmpop", "ZADD NX"),
    ("spop", "SADD"),
];

/// Whether this is the name of a non-blocking pop that can be undone.
pub(in crate::api::resp) fn is_plain_pop(name: &str) -> bool {
    UNDOING_COMMANDS.iter().any(|(pop, _)| *pop == name)
}

/// Builds the command that undoes a pop, from the pop's reply. The key comes first in the reply. The elements are put back in reverse
/// order, which also puts each score before its member.
pub(super) fn undo_command(command: &str, reply: &[u8]) -> Option<OwnedArgs> {
    let texts = strings_of_reply(reply)?;
    let (key, elements) = texts.split_first()?;
    put_back_command(command, key, elements)
}

/// The same for the command with these arguments. `None` if it is no pop, or has found nothing.
pub(in crate::api::resp) fn undo_of_pop(args: Args<'_>, reply: &[u8]) -> Option<OwnedArgs> {
    // A blocking pop has the name of a plain one after a `B`.
    let blocking_name = args.at(0).split_first().filter(|(first, _)| first.eq_ignore_ascii_case(&b'b'));
    let (name, is_blocking) = blocking_name.map_or((args.at(0), false), |(_, name)| (name, true));
    let &(pop, command) = UNDOING_COMMANDS.iter().find(|(pop, _)| name.eq_ignore_ascii_case(pop.as_bytes()))?;
    if pop.ends_with("mpop") {
        let keys_start = 2 + usize::from(is_blocking);
        let end = keys_start + usize::try_from(parse_i64(args.at(keys_start - 1))?).ok()?;
        return undo_command(if args.is(end, "RIGHT") { "RPUSH" } else { command }, reply);
    }
    if is_blocking {
        return undo_command(command, reply);
    }
    put_back_command(command, args.at(1), &strings_of_reply(reply).filter(|elements| !elements.is_empty())?)
}

fn put_back_command(command: &str, key: &[u8], elements: &[&[u8]]) -> Option<OwnedArgs> {
    let mut name_and_options = command.split(' ').map(str::as_bytes);
    let mut words = OwnedArgs::default();
    words.push(name_and_options.next()?);
    words.push(key);
    name_and_options.for_each(|option| words.push(option));
    elements.iter().rev().for_each(|element| words.push(element));
    Some(words)
}

/// All strings and scores of an encoded reply, in order, whatever arrays they are in. `None` if the reply has anything else.
fn strings_of_reply(mut reply: &[u8]) -> Option<Vec<&[u8]>> {
    let mut texts = Vec::new();
    while let Some(end) = reply.windows(2).position(|pair| pair == b"\r\n") {
        let (kind, line) = reply.get(..end)?.split_first()?;
        reply = reply.get(end + 2..)?;
        // RESP's type bytes: `*` begins an array and `~` a set, `,` is a double (a score), and `$` gives the length of the string that follows.
        match kind {
            b'*' | b'~' => {}
            b',' => texts.push(line),
            b'$' => {
                let (text, rest) = reply.split_at_checked(usize::try_from(parse_i64(line)?).ok()?)?;
                texts.push(text);
                reply = rest.get(2..)?;
            }
            _ => return None,
        }
    }
    Some(texts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_undo_command_is_built_from_the_reply_of_the_pop() {
        // Each case has the command, the pop's reply with a space for each CRLF, and the expected command line, if any.
        for (command, reply, line) in [
            ("LPUSH", "*2 $1 l $3 a\r\n ", Some(r#"LPUSH l "a\r\n""#)),
            ("RPUSH", "*2 $1 l *2 $1 b $1 a ", Some("RPUSH l a b")),
            ("ZADD NX", "*3 $1 z $1 a $3 1.5 ", Some("ZADD z NX 1.5 a")),
            ("ZADD", "*2 $1 z *2 *2 $1 a ,-inf *2 $1 b ,2 ", Some("ZADD z 2 b -inf a")),
            ("LPUSH", "*-1 ", None),
            ("LPUSH", "-WRONGTYPE ", None),
        ] {
            let expected = line.and_then(|line| OwnedArgs::parse_inline(line.as_bytes()));
            assert_eq!(undo_command(command, reply.replace(' ', "\r\n").as_bytes()), expected, "{reply}");
        }
    }

    #[test]
    fn a_pop_is_undone_at_its_own_end() {
        let parse = |line: &str| OwnedArgs::parse_inline(line.as_bytes());
        for (pop, reply, line) in [
            ("rpop l", "$1 a ", Some("RPUSH l a")),
            ("LPOP l 2", "*2 $1 a $1 b ", Some("LPUSH l b a")),
            ("LMPOP 2 right l LEFT", "*2 $1 l *1 $1 a ", Some("LPUSH l a")),
            ("LMPOP 1 l right COUNT 1", "*2 $1 l *1 $1 a ", Some("RPUSH l a")),
            ("BRPOP k l 0", "*2 $1 l $1 a ", Some("RPUSH l a")),
            ("blmpop 1 2 k l RIGHT", "*2 $1 l *1 $1 a ", Some("RPUSH l a")),
            ("BZMPOP 0 1 z MAX", "*2 $1 z *1 *2 $1 a ,2 ", Some("ZADD z NX 2 a")),
            ("BZPOPMIN z 0", "*3 $1 z $1 a ,2 ", Some("ZADD z NX 2 a")),
            ("BLMOVE k l LEFT LEFT 0", "$1 a ", None),
            ("ZPOPMAX z", "*2 $1 a ,2 ", Some("ZADD z NX 2 a")),
            ("SPOP s 1", "~1 $1 a ", Some("SADD s a")),
            ("SPOP s 1", "*0 ", None),
            ("LPOP l", "$-1 ", None),
        ] {
            let undo = undo_of_pop(parse(pop).unwrap().args(), reply.replace(' ', "\r\n").as_bytes());
            assert_eq!(undo, line.and_then(parse), "{pop}");
        }
    }
}
