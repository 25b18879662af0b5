//! Tests the console with an off-the-shelf VNC client and with raw RFB messages.

use super::host::*;
use crate::common::eventually;
use std::{
    io::Write as _,
    process::{Command, Stdio},
    thread,
    time::Duration,
};
use stead_testkit::{
    skip::{Skip, skip},
    stead_test,
};

pub fn require_vnc_client() {
    let perl = Command::new("perl").args(["-MNet::VNC", "-e", "1"]).output();
    if !perl.is_ok_and(|o| o.status.success()) {
        skip(Skip::MissingProgram("libnet-vnc-perl".into()));
    }
}

/// Types `keys` (`\r` is Enter), captures the screen with Perl's Net::VNC, and converts it to text by matching each
/// cell against the font.
pub fn screenshot(
    cluster: &str,
    port: u16,
    password: &str,
    keys: &str,
    wait_s: u32,
) -> Result<String, String> {
    // Each cell has two colours. Its top-left pixel is always background, because no glyph reaches that corner.
    let script = r#"
        my ($port, $password, $keys, $wait) = @ARGV;
        my $vnc = Net::VNC->new({hostname => "10.88.0.2", port => $port, password => $password});
        $vnc->depth(24);
        $vnc->login;
        for my $c (split //, $keys) { $vnc->send_key_event($c eq "\r" ? 0xff0d : ord $c) }
        sleep $wait;
        my $image = $vnc->capture;
        my ($w, $h) = ($image->width, $image->height);
        print "$w $h\n";
        for my $row (0 .. $h / 16 - 1) { for my $column (0 .. $w / 8 - 1) {
            my @corner = $image->query_pixel($column * 8, $row * 16);
            my $bits = "";
            for my $y (0 .. 15) { for my $x (0 .. 7) {
                my @pixel = $image->query_pixel($column * 8 + $x, $row * 16 + $y);
                $bits .= "@pixel[0..2]" eq "@corner[0..2]" ? "0" : "1";
            } }
            print "$bits\n";
        } }"#;
    let output = Command::new("ip")
        .args([
            "netns",
            "exec",
            &format!("stead-{cluster}"),
            "timeout",
            "60",
            "perl",
            "-MNet::VNC",
            "-e",
            script,
        ])
        .args([&port.to_string(), password, keys, &wait_s.to_string()])
        .output()
        .unwrap();
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into_owned());
    }
    let text = String::from_utf8(output.stdout).unwrap();
    let mut lines = text.lines();
    let size: Vec<usize> = lines.next().unwrap().split(' ').map(|n| n.parse().unwrap()).collect();
    let font = stead_one::console::screen::Font::default();
    let pattern = |c: char| -> String {
        let cell =
            stead_one::console::screen::Cell { character: c, foreground: 1, background: 0, underline: false };
        font.draw(&[cell]).iter().map(|p| if *p == 1 { '1' } else { '0' }).collect()
    };
    let known: std::collections::HashMap<String, char> = (' '..='~').map(|c| (pattern(c), c)).collect();
    let cells: Vec<char> = lines.map(|l| known.get(l).copied().unwrap_or('\u{fffd}')).collect();
    let rows = cells.chunks(size[0] / 8).map(|r| r.iter().collect::<String>().trim_end().to_owned());
    Ok(format!("{}x{}\n{}", size[0], size[1], rows.collect::<Vec<_>>().join("\n").trim_end()))
}

/// Sends raw RFB messages and returns the server's output. This is needed because Net::VNC cannot request a resize, or
/// select a security type that the server did not offer.
fn raw_vnc(cluster: &str, port: u16, input: &[u8]) -> Vec<u8> {
    let script = r#"use IO::Socket::INET; my ($port) = @ARGV; local $/; my $say = <STDIN>;
        my $s = IO::Socket::INET->new(PeerAddr => "10.88.0.2", PeerPort => $port, Timeout => 5) or exit 3;
        my $got = ""; my $piece;
        my @parts = unpack("(n/a)*", $say);
        my $asks = @parts && $parts[-1] eq "";
        for my $part (@parts) {
            my $r = ""; vec($r, fileno($s), 1) = 1;
            sysread($s, $piece, 65536) and $got .= $piece if select($r, undef, undef, 2);
            syswrite($s, $part);
        }
        while (1) { my $r = ""; vec($r, fileno($s), 1) = 1; last unless select($r, undef, undef, $asks ? 6 : 2);
            last unless sysread($s, $piece, 65536); $got .= $piece;
            syswrite($s, pack("CCnnnn", 3, 1, 0, 0, 65535, 65535)) if $asks; }
        binmode STDOUT; print $got;"#;
    let mut child = Command::new("ip")
        .args(["netns", "exec", &format!("stead-{cluster}"), "perl", "-e", script, &port.to_string()])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(input).unwrap();
    child.wait_with_output().unwrap().stdout
}

/// Encodes messages for [`raw_vnc`], which sends each message after it has received data from the server. If the last
/// message is empty, `raw_vnc` keeps requesting screen updates until the server sends no more.
fn messages(parts: &[&[u8]]) -> Vec<u8> {
    parts.iter().flat_map(|p| [&(p.len() as u16).to_be_bytes()[..], p].concat()).collect()
}

#[stead_test(engine, uses(OneDatastores), long)]
fn a_console_for_a_stock_vnc_client() {
    require_vnc_client();
    with_host("one-vnc", "incus", "6.6.0", |host| {
        host.run(
            &["sh", "-c", "cat >/var/tmp/one/etc/vmm/incus/lxdrc"],
            ":vnc:\n  :command: /bin/sh\n  :width: 640\n  :height: 400\n  :timeout: 6\n",
        );
        host.prepare(7);
        let graphics = "<GRAPHICS><TYPE>vnc</TYPE><PORT>5907</PORT><PASSWD>secret</PASSWD></GRAPHICS>";
        let open = "<GRAPHICS><TYPE>vnc</TYPE><PORT>5907</PORT></GRAPHICS>";
        let deploy = ["/x", "host", "7", "host"];
        let of_one7 = ["one-7", "host", "7", "host"];
        // Without a password, the VM runs but has no console.
        let output = host.call("deploy", &deploy, Some(&vm(7, "", open, "")));
        assert!(output.code == 0 && output.stderr.contains("without a password"), "{}", output.stderr);
        assert!(screenshot("one-vnc", 5907, "", "", 0).is_err());
        host.call_ok("cancel", &of_one7, None);

        host.call_ok("deploy", &deploy, Some(&vm(7, "", graphics, "")));
        let screen = screenshot("one-vnc", 5907, "secret", "", 1).unwrap();
        assert!(screen.starts_with("640x400\n") && screen.ends_with("/root #"), "no prompt:\n{screen}");
        let screen = screenshot("one-vnc", 5907, "secret", "echo typed $((40+2)); stty size\r", 1).unwrap();
        println!("{screen}");
        assert!(screen.contains("# echo typed $((40+2)); stty size\ntyped 42\n25 80"), "{screen}");
        // Two simultaneous clients see the same screen.
        let (one, two) = thread::scope(|s| {
            let other = s.spawn(|| screenshot("one-vnc", 5907, "secret", "", 1).unwrap());
            (screenshot("one-vnc", 5907, "secret", "", 1).unwrap(), other.join().unwrap())
        });
        assert_eq!(one, two);
        // Clients with a wrong password, or that select "no authentication", are rejected.
        assert!(screenshot("one-vnc", 5907, "wrong", "", 0).is_err());
        let received = raw_vnc("one-vnc", 5907, &messages(&[b"RFB 003.008\n", &[1], &[1]]));
        assert_eq!(received, b"RFB 003.008\n\x01\x02", "the server continued the handshake: {received:?}");

        // The session times out without keyboard input, and the next client gets a new one.
        thread::sleep(Duration::from_secs(8));
        let screen = screenshot("one-vnc", 5907, "secret", "", 1).unwrap();
        assert!(!screen.contains("typed 42"), "{screen}");
        // After the command exits, a key press restarts it.
        let screen = screenshot("one-vnc", 5907, "secret", "exit\r", 1).unwrap();
        assert!(screen.contains("the command exited"), "{screen}");
        let screen = screenshot("one-vnc", 5907, "secret", "x", 1).unwrap();
        assert!(screen.contains("/root #") && !screen.contains("exited"), "{screen}");

        // The console survives a reboot and stops when the instance is shut down.
        host.call_ok("reboot", &of_one7, None);
        assert!(screenshot("one-vnc", 5907, "secret", "", 1).unwrap().contains("/root #"));
        host.call_ok("shutdown", &of_one7, None);
        assert!(screenshot("one-vnc", 5907, "secret", "", 0).is_err());
        host.assert_clean();
        // It also exits if the instance is stopped outside the driver.
        host.call_ok("deploy", &deploy, Some(&vm(7, "", graphics, "")));
        host.ok(&["incus", "stop", "-f", "one-7"]);
        eventually("the console has exited", || screenshot("one-vnc", 5907, "secret", "", 0).is_err());
        host.call_ok("cancel", &of_one7, None);
        host.assert_clean();

        // A client can resize the terminal. The new size is sent to that client, to the other connected clients, and to
        // clients that connect later.
        host.run(
            &["sh", "-c", "cat >/var/tmp/one/etc/vmm/incus/lxdrc"],
            ":vnc:\n  :command: /bin/sh\n  :allow_no_password: true\n",
        );
        host.call_ok("deploy", &deploy, Some(&vm(7, "", open, "")));
        let hello: [&[u8]; 3] = [b"RFB 003.008\n", &[1], &[1]];
        let encodings = [&[2, 0, 0, 2][..], &0_i32.to_be_bytes(), &(-308_i32).to_be_bytes()].concat();
        let update = |incremental| [&[3, incremental][..], &[0, 0, 0, 0, 0xff, 0xff, 0xff, 0xff]].concat();
        let size = |width: u16, height: u16| {
            let [w, h] = [width.to_be_bytes(), height.to_be_bytes()];
            let screen = [0, 0, 0, 0, 0, 0, 0, 0, w[0], w[1], h[0], h[1], 0, 0, 0, 0];
            [&[251, 0, w[0], w[1], h[0], h[1], 1, 0][..], &screen].concat()
        };
        let send = |parts: &[&[u8]]| raw_vnc("one-vnc", 5907, &messages(&[&hello, parts].concat()));
        let has_resize = |received: &[u8], reason: u16, status: u16, (width, height): (u16, u16)| {
            let head = [reason, status, width, height].map(u16::to_be_bytes).concat();
            let rectangle = [&head[..], &(-308_i32).to_be_bytes()].concat();
            received.windows(rectangle.len()).any(|w| w == rectangle)
        };
        let first = [encodings.clone(), update(0)].concat();
        let resize_request = [size(1000, 700), update(1)].concat();
        // The second client only watches, and stays connected until after the resize.
        let (resizer, viewer) = thread::scope(|s| {
            let viewer = s.spawn(|| send(&[&first, &[]]));
            thread::sleep(Duration::from_millis(1500));
            let resizer = send(&[&first, &resize_request]);
            (resizer, viewer.join().unwrap())
        });
        // Sizes are rounded down to 8x16 cells.
        assert!(has_resize(&resizer, 0, 0, (800, 592)), "the initial size was not sent");
        assert!(has_resize(&resizer, 1, 0, (1000, 688)), "the resize request was not acknowledged");
        assert!(has_resize(&viewer, 2, 0, (1000, 688)), "the other client was not notified of the resize");
        let refused = send(&[&first, &[size(9999, 9999), update(1)].concat()]);
        assert!(has_resize(&refused, 1, 3, (1000, 688)), "the invalid resize request was not rejected");
        let screen = screenshot("one-vnc", 5907, "", "stty size\r", 1).unwrap();
        assert!(screen.starts_with("1000x688\n") && screen.contains("43 125"), "{screen}");
        host.call_ok("cancel", &of_one7, None);
        host.assert_clean();
    });
}
