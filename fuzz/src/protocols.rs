//! Targets for what a node, a console, a pod or a cluster's DNS server receives through a socket.

use std::{
    pin::pin,
    task::{Context, Poll, Waker},
};
use stead_init::network::dhcp::message::{Lease, Request, decode_reply};
use stead_machine::parsers::DnsAlias;
use stead_one::console::parsers::{ClientMessage, PixelFormat, parse_message};
use stead_pod::lan::parsers::Hello;

/// Parses a DHCP server's reply to transaction 1 of 02:00:00:00:00:09. An offer must be acceptable, and a lease must
/// be renewed before it ends.
pub fn dhcp_replies(data: &[u8]) {
    let mac = [2, 0, 0, 0, 0, 9];
    let Some(reply) = decode_reply(data, 1, mac) else { return };
    if let Some(request) = Request::accepting(&reply) {
        assert!(request.encode(1, mac, "node").is_some());
    }
    if let Some(lease) = Lease::from_ack(&reply) {
        assert!(lease.renew <= lease.duration);
        assert!(lease.domain.is_none_or(|domain| !domain.contains(char::is_whitespace)));
    }
}

/// A query for a name in the cluster `dev` must be unchanged after it has been rewritten in both directions.
pub fn dns_queries(data: &[u8]) {
    if let Some(alias) = DnsAlias::of(data, "dev") {
        assert_eq!(alias.response(&alias.query()).as_deref(), Some(data));
    }
}

/// The messages of a VNC client must not depend on how the stream is split, and a pixel format must round-trip.
pub fn vnc_messages(data: &[u8]) {
    let parse = |chunk: usize| {
        let (mut buffer, mut messages) = (Vec::new(), Vec::new());
        for bytes in data.chunks(chunk) {
            buffer.extend(bytes);
            while let Some(message) = parse_message(&mut buffer).transpose() {
                let is_last = message.is_err();
                messages.push(message);
                if is_last {
                    return messages;
                }
            }
        }
        messages
    };
    let messages = parse(usize::MAX);
    assert_eq!(messages, parse(3));
    for message in messages {
        if let Ok(ClientMessage::SetPixelFormat(format)) = message {
            assert_eq!(PixelFormat::from_bytes(&format.to_bytes()), Some(format));
        }
    }
}

/// The handshake between pods must round-trip. The frames that follow it are those of `switch_frames`.
pub fn pod_handshake(data: &[u8]) {
    fn complete<T>(future: impl Future<Output = T>) -> T {
        match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(value) => value,
            Poll::Pending => unreachable!("memory is always ready"),
        }
    }
    let Ok(hello) = complete(Hello::read(data)) else { return };
    let mut written = Vec::new();
    complete(hello.write(&mut written)).expect("memory accepts every write");
    assert!(data.starts_with(&written));
}
