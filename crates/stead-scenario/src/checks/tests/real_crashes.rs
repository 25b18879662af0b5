//! Judges the exits of real programs, which all write to a full disk. The argument of each says what it does then.

use super::notation::{parse, scenario};
use crate::{
    checks::{Verdict, judge},
    history::Exit,
    logs::exit_with_output,
};
use std::{fs, os::unix::process::ExitStatusExt, path::Path, process::Command};
use stead_testkit::stead_test;

/// Each argument, with the verdicts during a full disk and without it.
const ENDINGS: [(&str, Verdict, Verdict); 4] = [
    // It logs the error, and then has a bug in the function `flush`.
    ("bug", Verdict::Failed, Verdict::Failed),
    ("assert", Verdict::Failed, Verdict::Failed),
    // It ends with the error itself, in the way of its language.
    ("raise", Verdict::Passed, Verdict::Failed),
    // It logs the error, and exits with 1.
    ("exit", Verdict::Passed, Verdict::Passed),
];

fn run(directory: &Path, command: &str) -> Exit {
    let script = format!("exec {command} 2>&1");
    let mut shell = Command::new("sh");
    let output =
        shell.args(["-c", &script]).env("RUST_BACKTRACE", "0").current_dir(directory).output().unwrap();
    let status = match output.status.signal() {
        Some(signal) => format!("signal {signal}"),
        None => format!("exit {}", output.status.code().unwrap()),
    };
    exit_with_output(&status, &String::from_utf8_lossy(&output.stdout))
}

/// `place` is what the summary must quote of the bug.
fn check(file: &str, source: &str, build: &str, start: &str, place: &str) {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join(file), source).unwrap();
    let built = run(directory.path(), build);
    assert_eq!(built.status, "exit 0", "{built:#?}");
    for (argument, when_full, otherwise) in ENDINGS {
        let exit = run(directory.path(), &format!("{start} {argument}"));
        assert_ne!(exit.status, "exit 0", "{argument}");
        for (fault, expected) in
            [("fault 0.5-2 full-disk node1", when_full), ("fault 0.5-2 pause node2", otherwise)]
        {
            let mut history = parse([fault]).history;
            history.services.as_mut().unwrap().exits.push(exit.clone());
            let findings = judge(&scenario("{}", "[{run: client}]"), &history);
            let finding = findings.iter().find(|finding| finding.check == "fail_on_exit").unwrap();
            assert_eq!(finding.verdict, expected, "{argument}, {fault}: {}\n{exit:#?}", finding.summary);
            assert!(argument != "bug" || finding.summary.contains(place), "{}", finding.summary);
        }
    }
}

#[stead_test(files, programs("gcc"))]
fn c() {
    let source = r#"
#include <assert.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>
int main(int count, char **words) {
    if (write(open("/dev/full", O_WRONLY), "x", 1) < 0) perror(*words[1] == 'r' ? "fatal: write" : "write");
    if (*words[1] == 'b') *(volatile int *)0 = 1;
    assert(*words[1] != 'a');
    if (*words[1] == 'r') abort();
    return 1;
}"#;
    check("main.c", source, "gcc main.c", "./a.out", "a segmentation fault");
}

#[stead_test(files, programs("python3"))]
fn python() {
    let source = r#"
import logging, os, sys
def flush(): None.flush()
try:
    os.write(os.open("/dev/full", os.O_WRONLY), b"x")
except OSError as error:
    if sys.argv[1] == "raise": raise
    logging.error("cannot write: %s", error)
    if sys.argv[1] == "bug": flush()
    assert sys.argv[1] != "assert"
    sys.exit(1)
"#;
    check("main.py", source, "true", "python3 main.py", "in flush");
}

#[stead_test(files, programs("rustc"))]
fn rust() {
    let source = r#"
fn flush() { None::<u8>.unwrap(); }
fn main() {
    let (argument, result) = (std::env::args().nth(1).unwrap(), std::fs::write("/dev/full", "x"));
    if argument == "raise" { result.as_ref().expect("cannot write"); }
    eprintln!("cannot write: {result:?}");
    if argument == "bug" { flush() }
    assert!(argument != "assert");
    std::process::exit(1)
}"#;
    check("main.rs", source, "rustc main.rs", "./main", "main.rs:2");
}

#[stead_test(files, programs("go"), long)]
fn go() {
    let source = r#"
package main
import ("log"; "os")
var buffer *int
func flush() { *buffer = 1 }
func main() {
    err := os.WriteFile("/dev/full", []byte("x"), 0)
    if os.Args[1] == "raise" { log.Panic(err) }
    log.Print(err)
    if os.Args[1] == "bug" { flush() }
    if os.Args[1] == "assert" { panic("the index is behind the log") }
    os.Exit(1)
}"#;
    check("main.go", source, "go build main.go", "./main", "main.flush");
}

#[stead_test(files, programs("java", "javac"), long)]
fn java() {
    let source = r#"
public class Main {
    static String buffer;
    static void flush() { buffer.length(); }
    public static void main(String[] words) {
        try { new java.io.FileOutputStream("/dev/full").write(1); } catch (java.io.IOException error) {
            if (words[0].equals("raise")) throw new IllegalStateException("cannot write", error);
            error.printStackTrace();
        }
        if (words[0].equals("bug")) flush();
        assert !words[0].equals("assert");
        System.exit(1);
    }
}"#;
    check("Main.java", source, "javac Main.java", "java -ea Main", "Main.flush");
}

#[stead_test(files, programs("node"), long)]
fn node_js() {
    let source = r#"
function flush(buffer) { buffer.length }
try { require("fs").writeFileSync("/dev/full", "x") } catch (error) {
    if (process.argv[2] == "raise") throw error
    console.error(error)
}
if (process.argv[2] == "bug") flush()
require("assert")(process.argv[2] != "assert")
process.exit(1)
"#;
    check("main.js", source, "true", "node main.js", "at flush");
}
