//! Runs the scripts with malicious documents and arguments. Each field in turn is replaced by a shell injection, path
//! traversal or log forgery attempt.

use super::host::{Host, VM};
use std::{io, io::Read, time::Instant};
use stead_one::{
    log::ScriptStatus,
    scripts::{SCRIPTS, Stdin},
};
use stead_testkit::{skip::require_device, stead_test};

/// Returns the byte range of each text node in the document.
fn texts(document: &str) -> Vec<std::ops::Range<usize>> {
    let tree = roxmltree::Document::parse(document).unwrap();
    tree.descendants().filter(|n| n.is_text()).map(|n| n.range()).collect()
}

#[stead_test(host, programs("mkfs.ext4"))]
fn no_field_of_a_document_reaches_a_shell_or_another_vm() {
    require_device("/dev/loop-control");
    let w = Host::new();
    let deploy = ["/ds/0/7/deployment.0", "host", "7", "host"];
    let output = w.run("deploy", &deploy, VM.as_bytes());
    assert_eq!(output.stdout, "one-7\n", "{}", output.stderr);
    w.cancel_vm();
    let (mut accepted, mut refused) = (0, 0);
    for text in texts(VM) {
        for payload in w.payloads() {
            let escaped = payload.replace('&', "&amp;").replace('<', "&lt;").replace('\r', "&#13;");
            // XML cannot represent the ESC character.
            let escaped = escaped.replace('\u{1b}', "");
            let document = format!("{}{escaped}{}", &VM[..text.start], &VM[text.end..]);
            let output = w.run("deploy", &deploy, document.as_bytes());
            match output.status {
                ScriptStatus::Success => {
                    assert_eq!(output.stdout, "one-7\n", "{document}");
                    w.cancel_vm();
                    accepted += 1;
                }
                ScriptStatus::Failure => refused += 1,
            }
        }
    }
    println!("{accepted} documents accepted, {refused} rejected");
    assert!(accepted > 50 && refused > 100, "{accepted} documents accepted, {refused} rejected");
}

#[stead_test(host, programs("mkfs.ext4"))]
fn no_argument_reaches_a_shell_or_another_vm() {
    require_device("/dev/loop-control");
    let w = Host::new();
    let action = format!("<VMM_DRIVER_ACTION_DATA><HOST>host</HOST>{VM}</VMM_DRIVER_ACTION_DATA>");
    let checkpoint = w.dir.join("ds/0/7/checkpoint").display().to_string();
    for script in SCRIPTS {
        // Returns a valid value for each argument. Host names point to localhost, where the SSH call fails.
        let good = |name: &&'static str| match *name {
            "deploy id" => "one-7",
            "deployment file" | "path" | "context path" => "/ds/0/7/x",
            "checkpoint file" => checkpoint.as_str(),
            "snapshot id" | "disk id" | "index" => "0",
            "snapshot name" => "snap-0",
            "MAC" => "02:00:c0:a8:00:01",
            "size in MB" => "5",
            _ => "127.0.0.1",
        };
        let mut arguments: Vec<&str> = script.arguments.iter().map(good).collect();
        arguments.extend(["7", "127.0.0.1"]);
        for at in 0..arguments.len() {
            for payload in w.payloads() {
                let mut hostile = arguments.clone();
                hostile[at] = &payload;
                let stdin: Box<dyn Read> = match (script.name, script.stdin) {
                    ("deploy", _) => Box::new(VM.as_bytes()),
                    (_, Stdin::Ignored) => Box::new(io::empty()),
                    _ => Box::new(action.as_bytes()),
                };
                let output = w.run(script.name, &hostile, stdin);
                if output.status == ScriptStatus::Success && script.name == "deploy" {
                    w.cancel_vm();
                }
            }
        }
    }
}

/// Input that is not a VM document is rejected quickly, regardless of its size.
#[stead_test(host, programs("mkfs.ext4"))]
fn invalid_input_is_rejected_quickly() {
    require_device("/dev/loop-control");
    let w = Host::new();
    let bomb = "<!DOCTYPE v [<!ENTITY a \"aaaaaaaaaa\"><!ENTITY b \"&a;&a;&a;&a;&a;&a;&a;&a;\"><!ENTITY c \"&b;&b;&b;&b;&b;&b;&b;&b;\">]><VM><ID>&c;</ID></VM>";
    let large = || (&b"<VM><ID>7</ID><NAME>"[..]).chain(io::repeat(b'x').take(100 << 20));
    let packed = || io::repeat(b'A').take(100 << 20);
    let deep = format!("{}{}", "<VM>".repeat(1 << 19), "</VM>".repeat(1 << 19));
    let wide = format!("<VM>{}</VM>", "<A/>".repeat(1 << 20));
    let cases: Vec<(&str, Box<dyn Read>)> = vec![
        ("empty input", Box::new(io::empty())),
        ("whitespace only", Box::new(&b" \n\t"[..])),
        ("100 MiB of XML", Box::new(large())),
        ("100 MiB of base64", Box::new(packed())),
        ("endless input", Box::new(io::repeat(b'<'))),
        ("an entity bomb", Box::new(bomb.as_bytes())),
        (
            "an external file entity",
            Box::new(&b"<!DOCTYPE v [<!ENTITY a SYSTEM \"file:///etc/shadow\">]><VM><ID>&a;</ID></VM>"[..]),
        ),
        ("half a million levels", Box::new(deep.as_bytes())),
        ("a million elements", Box::new(wide.as_bytes())),
        ("not UTF-8", Box::new(&b"<VM><ID>7</ID><NAME>\xff\xfe</NAME></VM>"[..])),
        ("base64 of invalid UTF-8", Box::new(&b"PFZNPv/+PC9WTT4="[..])),
        ("a NUL byte", Box::new(&b"<VM><ID>7\0</ID></VM>"[..])),
        ("HTML", Box::new(&b"<html><p>502 Bad Gateway</html>"[..])),
        ("a truncated document", Box::new(&VM.as_bytes()[..VM.len() / 2])),
    ];
    for (what, stdin) in cases {
        let began = Instant::now();
        let output = w.run("deploy", &["/x", "host", "7", "host"], stdin);
        println!(
            "{what}: {} ms: {}",
            began.elapsed().as_millis(),
            output.stderr.lines().next().unwrap_or_default()
        );
        assert_eq!(output.status, ScriptStatus::Failure, "{what}");
    }
}
