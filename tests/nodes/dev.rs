//! `outrigger dev` as a newcomer meets it: every command that it prints is run as printed.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use crate::common::{PATIENT, Signal, send};
use crate::nodes::locks::state;
use crate::operator::{err, program};

/// Far more than any step takes; only a failing test waits for it.
const TEST_TIMEOUT: Duration = Duration::from_secs(90);

/// A running `dev`, its lines as they come.
struct Dev {
    child: Child,
    lines: mpsc::Receiver<String>,
}

impl Dev {
    fn start(dir: &Path, args: &[&str]) -> Self {
        let mut command = program(&["dev", "--dir", dir.to_str().unwrap()]);
        let mut child = command.args(args).stdout(Stdio::piped()).spawn().unwrap();
        let out = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || out.lines().for_each(|line| drop(sender.send(line.unwrap()))));
        Self { child, lines }
    }

    fn line(&self) -> String {
        self.lines.recv_timeout(TEST_TIMEOUT).expect("dev printed nothing more")
    }

    fn lines_until(&self, wanted: &str) -> Vec<String> {
        let mut lines = vec![self.line()];
        while !lines.last().unwrap().contains(wanted) {
            lines.push(self.line());
        }
        lines
    }

    fn ends(&mut self) -> std::process::ExitStatus {
        // The reader of its lines ends with it.
        while self.lines.recv_timeout(TEST_TIMEOUT).is_ok() {}
        self.child.wait().unwrap()
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn shell(command: &str) -> Output {
    Command::new("sh").args(["-c", command]).output().unwrap()
}

/// The command under the comment that starts so.
fn under<'a>(lines: &'a [String], comment: &str) -> &'a str {
    let at =
        lines.iter().position(|line| line.starts_with(comment)).unwrap_or_else(|| panic!("{comment} in {lines:?}"));
    &lines[at + 1]
}

fn pids(lines: &[String]) -> Vec<String> {
    let rows = lines.iter().skip(1).take_while(|line| !line.is_empty());
    rows.map(|line| line.split_whitespace().nth(1).unwrap().parse::<u32>().unwrap().to_string()).collect()
}

fn wait_until(what: &str, holds: impl Fn() -> bool) {
    for _ in 0..TEST_TIMEOUT.as_millis() / 20 {
        if holds() {
            return;
        }
        std::thread::park_timeout(Duration::from_millis(20));
    }
    panic!("never came: {what}");
}

#[test]
fn what_dev_prints_works_as_printed() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("it's a dir");
    let mut dev = Dev::start(&dir, &[]);
    let lines = dev.lines_until("Ctrl-C");
    let nodes = pids(&lines);
    assert_eq!(nodes.len(), 3, "{lines:?}");

    let status_page = under(&lines, "# see the status");
    assert!(lines[1].contains(status_page), "{lines:?}");

    let environment = std::fs::read(format!("/proc/{}/environ", nodes[0])).unwrap();
    assert!(String::from_utf8_lossy(&environment).contains(PATIENT.0), "timeouts are passed on to the nodes");

    let second = program(&["dev", "--dir"]).arg(&dir).output().unwrap();
    assert_eq!(second.status.code(), Some(1));
    assert!(err(&second).contains("another `outrigger dev`"), "{second:?}");

    assert!(shell(under(&lines, "# write on a")).status.success());
    let read = shell(under(&lines, "# read on b"));
    assert_eq!(read.stdout, b"hello", "{read:?}");
    assert!(shell(under(&lines, "# kill c")).status.success());
    let note = dev.line();
    assert!(note.contains("was killed by signal 9"), "{note}");
    assert!(shell(&under(&lines, "# write on a").replace("hello", "again")).status.success());
    assert_eq!(shell(under(&lines, "# read on b")).stdout, b"again");

    let again = note.split("start it again: ").nth(1).unwrap();
    assert_eq!(again, under(&lines, "# start c again"));
    let mut by_hand = Command::new("sh").args(["-c", &format!("exec {again}")]).spawn().unwrap();
    let read_on_c = under(&lines, "# read on b").replace("/b/outrigger.sock", "/c/outrigger.sock");
    wait_until("c catches up", || shell(&read_on_c).stdout == b"again");

    send(&dev.child, Signal::TERM);
    assert!(dev.ends().success());
    assert!(nodes.iter().all(|pid| state(pid).is_none()));
    assert!(by_hand.try_wait().unwrap().is_none(), "what was started by hand is not for dev to stop");
    send(&by_hand, Signal::TERM);
    assert!(by_hand.wait().unwrap().success());

    let mut dev = Dev::start(&dir, &[]);
    let lines = dev.lines_until("Ctrl-C");
    assert_eq!(shell(under(&lines, "# read on b")).stdout, b"again", "data stays for the next time");
    send(&dev.child, Signal::INT);
    assert!(dev.ends().success());
}

#[test]
fn nodes_do_not_outlive_a_dev_that_is_killed() {
    let temp = tempfile::tempdir().unwrap();
    let mut dev = Dev::start(&temp.path().join("d"), &["--nodes", "2"]);
    let nodes = pids(&dev.lines_until("Ctrl-C"));
    assert!(nodes.len() == 2 && nodes.iter().all(|pid| state(pid).is_some()));
    send(&dev.child, Signal::KILL);
    assert!(!dev.ends().success());
    wait_until("the nodes end", || nodes.iter().all(|pid| state(pid).is_none()));
}
