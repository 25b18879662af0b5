//! Tests a pod's taps in a new network namespace. The tests hold the taps in place of a VMM.

use super::{EGRESS_TAP, LAN_TAP, SwitchUplink, create_egress};
use crate::{netns, passt, tap};
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    thread::UnshareFlags,
};
use std::{
    fs::File,
    io::{Read, Write},
    net::Ipv4Addr,
    os::unix::net::UnixListener,
};
use stead_supervisor::sys;
use stead_switch::frame::length_prefix;
use stead_testkit::{host::run, stead_test, wait::eventually};

const BROADCAST: [u8; 6] = [0xff; 6];
const MACHINE: [u8; 6] = [2, 0, 0, 0, 0, 0xa];
const PEER: [u8; 6] = [2, 0, 0, 0, 0, 0xb];

fn in_new_namespace(test: impl FnOnce() + Send) {
    netns::on_thread(|| {
        sys::unshare_thread(UnshareFlags::NEWNET)?;
        test();
        Ok(())
    })
    .unwrap();
}

/// Reads from a tap until a frame matches, or until the tap is idle. Returns whether a frame matched. The kernel sends
/// frames of its own, such as router solicitations.
fn receives(tap: &mut File, matches: impl Fn(&[u8]) -> bool) -> bool {
    let mut buffer = [0; 2048];
    let idle = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };
    while poll(&mut [PollFd::new(tap, PollFlags::IN)], Some(&idle)).unwrap() > 0 {
        let length = tap.read(&mut buffer).unwrap();
        if matches(&buffer[..length]) {
            return true;
        }
    }
    false
}

/// Returns the machine's ARP request for `target` (RFC 826).
fn arp_request(target: Ipv4Addr) -> Vec<u8> {
    let header = [8, 6, 0, 1, 8, 0, 6, 4, 0, 1];
    [&BROADCAST[..], &MACHINE, &header, &MACHINE, &passt::ADDRESS.0.octets(), &[0; 6], &target.octets()]
        .concat()
}

#[stead_test(host, programs("nft"))]
fn gateway_and_resolver_answer_arp() {
    in_new_namespace(|| {
        // The second call stands for a new container in the same pod.
        for _ in 0..2 {
            create_egress(&[8443]).unwrap();
        }
        let mut machine = File::from(tap::open_plain(EGRESS_TAP).unwrap());
        for address in [passt::GATEWAY, passt::RESOLVER] {
            // The kernel drops its replies until it has noticed the tap's carrier, so repeat the request.
            eventually(&format!("{address} answers"), || {
                machine.write_all(&arp_request(address)).unwrap();
                receives(&mut machine, |frame| {
                    frame.starts_with(&MACHINE) && frame.get(28..32) == Some(&address.octets()[..])
                })
            });
        }
    });
}

#[stead_test(host, programs("nft", "ip", "mount"))]
fn packets_are_forwarded_although_sysctls_are_read_only() {
    in_new_namespace(|| {
        sys::unshare_thread(UnshareFlags::NEWNS).unwrap();
        let pod = "echo 0 >/proc/sys/net/ipv4/ip_forward
            ip link add outer up type veth peer name other; ip link set other up
            ip address add 192.0.2.2/24 dev outer; ip route add default via 192.0.2.1
            mount --make-rprivate /; mount -o bind,ro /proc/sys /proc/sys";
        run("sh", &["-ec", pod]);
        create_egress(&[8443]).unwrap();
        let machine = passt::ADDRESS.0.to_string();
        for (from, input, to, output) in [
            (&machine[..], EGRESS_TAP, "198.51.100.1", "outer"),
            ("198.51.100.1", "outer", &machine, EGRESS_TAP),
        ] {
            let route = run("ip", &["route", "get", to, "from", from, "iif", input]);
            assert!(route.contains(&format!("dev {output}")), "{route}");
        }
        assert_eq!(run("cat", &["/proc/sys/net/ipv4/conf/other/forwarding"]), "0\n");
    });
}

#[stead_test(host)]
fn full_size_frames_pass_between_the_lan_tap_and_the_switch() {
    in_new_namespace(|| {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("switch");
        let listener = UnixListener::bind(&path).unwrap();
        // An earlier container of the pod leaves its devices behind.
        drop(SwitchUplink::create().unwrap());
        let uplink = SwitchUplink::create().unwrap();
        let mut machine = File::from(tap::open_plain(LAN_TAP).unwrap());
        let exchange = move || {
            // This EtherType is reserved for experiments.
            let frame = |to: [u8; 6], from: [u8; 6]| [&to[..], &from, &[0x88, 0xb5], &[7; 1500]].concat();
            let (request, reply) = (frame(BROADCAST, MACHINE), frame(MACHINE, PEER));
            let (mut switch, _) = listener.accept().unwrap();
            // The bridge forwards nothing until it has seen that the tap has a carrier, so repeat the request.
            switch.set_read_timeout(Some(std::time::Duration::from_millis(100))).unwrap();
            let (mut received, mut buffer) = (Vec::new(), [0; 4096]);
            let expected = [&length_prefix(&request)[..], &request].concat();
            while !received.windows(expected.len()).any(|window| window == expected) {
                match switch.read(&mut buffer) {
                    Ok(0) => panic!("the relay disconnected"),
                    Ok(length) => received.extend_from_slice(&buffer[..length]),
                    Err(_) => machine.write_all(&request).unwrap(),
                }
            }
            eventually("the reply arrives", || {
                switch.write_all(&[&length_prefix(&reply)[..], &reply].concat()).unwrap();
                receives(&mut machine, |frame| frame == reply)
            });
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let _relay = uplink.connect(&path, "pod").unwrap();
            tokio::task::spawn_blocking(exchange).await.unwrap();
        });
    });
}
