//! Formatting and printing of the commands' output, for a terminal or for a program.

use std::io::{self, IsTerminal as _, Write as _};

use comfy_table::{CellAlignment, ContentArrangement, Table, presets};

use super::failure::Failure;
pub(super) use super::failure::print_error;

/// Colours, by what they mean.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tone {
    Plain,
    Good,
    /// A warning, in yellow.
    Warning,
    Bad,
    /// Bold.
    Strong,
}

/// Wraps `text` in the colour of `tone`, if `colours` is set.
pub(super) fn paint(text: &str, tone: Tone, colours: bool) -> String {
    let code = match tone {
        _ if !colours => return text.to_owned(),
        Tone::Plain => return text.to_owned(),
        Tone::Good => "32",
        Tone::Warning => "33",
        Tone::Bad => "31",
        Tone::Strong => "1",
    };
    format!("\u{1b}[{code}m{text}\u{1b}[0m")
}

/// True if standard output is a terminal and `NO_COLOR` is not set (<https://no-color.org>).
pub(super) fn colours() -> bool {
    io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

/// A table as text, each row in its tone. Columns whose head starts with `>` are set flush right.
pub(super) fn table(headings: &[&str], rows: &[(Vec<String>, Tone)], colours: bool) -> String {
    let mut table = Table::new();
    table.load_preset(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(headings.iter().map(|head| head.trim_start_matches('>')));
    for (index, head) in headings.iter().enumerate() {
        if let Some(column) = table.column_mut(index) {
            column.set_padding((0, 2));
            if head.starts_with('>') {
                column.set_cell_alignment(CellAlignment::Right);
            }
        }
    }
    // Cells are names, numbers and one-line reasons, so each row is one line and a line takes its row's tone.
    table.add_rows(rows.iter().map(|(cells, _)| cells.iter().map(|cell| cell.replace('\n', " "))));
    let tones = std::iter::once(Tone::Strong).chain(rows.iter().map(|(_, tone)| *tone));
    let lines = table.lines().zip(tones).map(|(line, tone)| paint(line.trim_end(), tone, colours) + "\n");
    lines.collect()
}

/// Writes to standard output at once.
pub(super) fn print(text: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    out.flush()
}

pub(super) fn print_line(line: &str) -> Result<(), Failure> {
    Ok(print(&format!("{line}\n"))?)
}

/// Prints a value as one line of JSON.
pub(super) fn print_json(value: &impl serde::Serialize) -> Result<(), Failure> {
    print_line(&serde_json::to_string(value).map_err(Failure::other)?)
}

/// 1234567 as `1.2 MiB`.
pub(super) fn bytes(count: u64) -> String {
    bytesize::ByteSize::b(count).display().iec().to_string()
}

/// `1 shard`, `2 shards`.
pub(super) fn count(count: u64, what: &str) -> String {
    format!("{count} {what}{}", if count == 1 { "" } else { "s" })
}

/// Microseconds as milliseconds.
pub(super) fn milliseconds(micros: f64) -> String {
    let millis = micros / 1000.0;
    if millis.abs() < 10.0 { format!("{millis:.2} ms") } else { format!("{millis:.0} ms") }
}

/// One word of a shell's command line, quoted if necessary.
pub(super) fn shell_word(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "/._-+:=@%,".contains(c);
    if !word.is_empty() && word.chars().all(plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// Prints a message for the user on standard error, separate from the command's output.
pub(super) fn print_stderr(text: &str) {
    // If standard error is closed, there is no way to report that.
    let _ = io::stderr().write_all(text.as_bytes());
}

/// Asks for confirmation, unless `yes` is set. `what` names the action that is not taken otherwise.
pub(super) fn confirm(yes: bool, what: &str) -> Result<(), Failure> {
    if yes {
        return Ok(());
    }
    if !io::stdin().is_terminal() {
        return Err(Failure::Usage(format!("nothing was {what}: give --yes where nobody can be asked")));
    }
    print_stderr("Go on? [y/N] ");
    let mut answer = String::new();
    io::stdin().read_line(&mut answer).map_err(|error| Failure::Other(format!("cannot read the answer: {error}")))?;
    match answer.trim() {
        "y" | "Y" | "yes" => Ok(()),
        _ => Err(Failure::Other(format!("nothing was {what}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_line_up_and_colour_whole_rows() {
        let rows = [(vec!["a".into(), "7".into()], Tone::Plain), (vec!["bbb".into(), "123".into()], Tone::Bad)];
        assert_eq!(table(&["NAME", ">N"], &rows, false), "NAME    N\na       7\nbbb   123\n");
        assert!(table(&["NAME", ">N"], &rows, true).ends_with("\u{1b}[31mbbb   123\u{1b}[0m\n"));
    }

    #[test]
    fn a_count_of_one_has_a_singular_noun() {
        assert_eq!([0, 1, 2].map(|n| count(n, "key")), ["0 keys", "1 key", "2 keys"]);
    }

    #[test]
    fn shell_words_survive_a_shell() {
        assert_eq!(shell_word("/a/b-c.sock"), "/a/b-c.sock");
        assert_eq!(shell_word("a b"), "'a b'");
        assert_eq!(shell_word("it's"), r"'it'\''s'");
        assert_eq!(shell_word(""), "''");
    }
}
