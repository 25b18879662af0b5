//! A container's names: /etc/hosts, /etc/resolv.conf, and the DNS server at Docker's address (RFC 1035, section 4).

use crate::name_files as files;
use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
    time::Duration,
};
use stead_core::text::is_host_name;
use stead_spec::node::{Container, Dns, NetworkSpec};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream, UdpSocket},
    time::timeout,
};

const ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
const PORT: u16 = 53;
const HEADER_BYTES: usize = 12;
const MAX_LABEL_BYTES: u8 = 63;
const MAX_MESSAGE_BYTES: usize = 4096;
/// More records would not fit into the 512 bytes that every client accepts.
const MAX_RECORDS: usize = 12;
const TTL_SECONDS: u32 = 600;
const TYPE_A: [u8; 2] = [0, 1];
const TYPE_AAAA: [u8; 2] = [0, 28];
const NO_ERROR: u8 = 0;
const SERVER_FAILURE: u8 = 2;
const NO_SUCH_NAME: u8 = 3;
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns /etc/hosts. A peer's name with several addresses is left to the server, which varies their order.
pub fn hosts(hostname: &str, container: &Container, network: &NetworkSpec) -> String {
    let own =
        network.interfaces.iter().flat_map(|interface| &interface.addresses).map(|address| address.addr());
    let single = network.hosts.iter().filter(|(_, addresses)| addresses.len() == 1);
    let mut names = BTreeMap::from_iter(single.map(|(name, addresses)| (name.as_str(), addresses.clone())));
    names.insert(hostname, own.collect());
    names.extend(container.hosts.iter().map(|(name, addresses)| (name.as_str(), addresses.clone())));
    // A reverse lookup finds the first name of an address.
    let own = names.remove_entry(hostname);
    let mut text = files::LOOPBACK.to_owned();
    for (name, addresses) in own.into_iter().chain(names).filter(|(name, _)| is_host_name(name)) {
        text.extend(addresses.iter().map(|address| format!("{address} {name}\n")));
    }
    text
}

pub fn resolv_conf(dns: &Dns) -> String {
    let options = dns.options.iter().filter(|option| !option.contains(char::is_whitespace));
    let options: String = options.map(|option| format!(" {option}")).collect();
    files::resolv_conf(&[ADDRESS.into()], &dns.search) + &format!("options ndots:0{options}\n")
}

#[derive(Debug)]
pub struct Server {
    /// In lowercase.
    names: BTreeMap<String, Vec<IpAddr>>,
    upstream: Vec<IpAddr>,
    /// The node's own servers also know the nodes on other networks, by names without a dot.
    forwards_short_names: bool,
}

/// The only question of a query.
struct Question<'a> {
    /// The query, up to the end of its question.
    message: &'a [u8],
    name: String,
    kind: [u8; 2],
}

impl<'a> Question<'a> {
    fn parse(query: &'a [u8]) -> Option<Self> {
        let [_, _, flags, _, 0, 1, ..] = *query else { return None };
        let (mut end, mut labels) = (HEADER_BYTES, Vec::new());
        while let length @ 1..=MAX_LABEL_BYTES = *query.get(end)? {
            let label = query.get(end + 1..=end + usize::from(length))?;
            labels.push(String::from_utf8_lossy(label).to_ascii_lowercase());
            end += label.len() + 1;
        }
        let message = query.get(..end + 5)?;
        let is_standard_query = flags & 0xf8 == 0 && query[end] == 0;
        is_standard_query.then(|| Self {
            message,
            name: labels.join("."),
            kind: [query[end + 1], query[end + 2]],
        })
    }

    fn answer(&self, code: u8, addresses: &[IpAddr]) -> Vec<u8> {
        let data = |address: &IpAddr| match (address, self.kind) {
            (IpAddr::V4(address), TYPE_A) => Some(address.octets().to_vec()),
            (IpAddr::V6(address), TYPE_AAAA) => Some(address.octets().to_vec()),
            _ => None,
        };
        let records = Vec::from_iter(addresses.iter().filter_map(data).take(MAX_RECORDS));
        let mut response = self.message.to_vec();
        // The flags are those of a response from a recursive server.
        let flags = [0x80 | response[2] & 1, 0x80 | code];
        response[2..HEADER_BYTES].copy_from_slice(&[
            flags[0],
            flags[1],
            0,
            1,
            0,
            records.len() as u8,
            0,
            0,
            0,
            0,
        ]);
        for record in records {
            // The name is a pointer to the question, and the class is IN.
            response.extend([0xc0, HEADER_BYTES as u8, self.kind[0], self.kind[1], 0, 1]);
            response.extend(TTL_SECONDS.to_be_bytes());
            response.extend((record.len() as u16).to_be_bytes());
            response.extend(record);
        }
        response
    }
}

impl Server {
    pub fn new(container: &Container, dns: &Dns, network: &NetworkSpec) -> Self {
        let names = network.hosts.iter().chain(&container.hosts);
        Self {
            names: names.map(|(name, addresses)| (name.to_ascii_lowercase(), addresses.clone())).collect(),
            upstream: if dns.servers.is_empty() { &network.nameservers } else { &dns.servers }.clone(),
            forwards_short_names: !dns.servers.is_empty(),
        }
    }

    /// Returns once the server listens.
    pub async fn start(self) -> io::Result<()> {
        let (udp, tcp) = (UdpSocket::bind((ADDRESS, PORT)).await?, TcpListener::bind((ADDRESS, PORT)).await?);
        let server = Arc::new(self);
        tokio::spawn(Arc::clone(&server).serve_udp(Arc::new(udp)));
        tokio::spawn(async move {
            loop {
                match tcp.accept().await {
                    Ok((client, _)) => drop(tokio::spawn(Arc::clone(&server).serve_tcp(client))),
                    Err(_) => tokio::time::sleep(UPSTREAM_TIMEOUT).await,
                }
            }
        });
        Ok(())
    }

    async fn serve_udp(self: Arc<Self>, socket: Arc<UdpSocket>) {
        let mut buffer = vec![0; MAX_MESSAGE_BYTES];
        loop {
            let Ok((length, client)) = socket.recv_from(&mut buffer).await else { continue };
            let (server, socket, query) = (Arc::clone(&self), Arc::clone(&socket), buffer[..length].to_vec());
            tokio::spawn(async move { socket.send_to(&server.respond(&query).await?, client).await.ok() });
        }
    }

    async fn serve_tcp(self: Arc<Self>, mut client: TcpStream) -> Option<!> {
        loop {
            let mut query = vec![0; client.read_u16().await.ok()?.into()];
            client.read_exact(&mut query).await.ok()?;
            let response = self.respond(&query).await?;
            client.write_all(&[&(response.len() as u16).to_be_bytes(), &response[..]].concat()).await.ok()?;
        }
    }

    async fn respond(&self, query: &[u8]) -> Option<Vec<u8>> {
        let question = Question::parse(query)?;
        if let Some(addresses) = self.names.get(&question.name) {
            let mut addresses = addresses.clone();
            let turn = usize::from(stead_os::random::<1>().ok()?[0]) % addresses.len().max(1);
            addresses.rotate_left(turn);
            return Some(question.answer(NO_ERROR, &addresses));
        }
        if !self.forwards_short_names && !question.name.contains('.') {
            return Some(question.answer(NO_SUCH_NAME, &[]));
        }
        for server in &self.upstream {
            if let Ok(Ok(response)) = timeout(UPSTREAM_TIMEOUT, ask(*server, query)).await {
                return Some(response);
            }
        }
        Some(question.answer(SERVER_FAILURE, &[]))
    }
}

async fn ask(server: IpAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect((server, PORT)).await?;
    socket.send(query).await?;
    let mut response = vec![0; MAX_MESSAGE_BYTES];
    let length = socket.recv(&mut response).await?;
    response.truncate(length);
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn query(name: &[u8], kind: u8) -> Vec<u8> {
        [b"id\x01\0\0\x01\0\0\0\0\0\0", name, &[0, 0, kind, 0, 1]].concat()
    }

    #[tokio::test]
    async fn a_peer_has_an_address_and_any_other_name_an_error() {
        let hosts = Arc::new([("Db".to_owned(), vec![[10, 0, 0, 7].into()])].into());
        let server =
            Server::new(&Container::default(), &Dns::default(), &NetworkSpec { hosts, ..Default::default() });
        let found = server.respond(&query(b"\x02dB", 1)).await.unwrap();
        assert!(
            found.starts_with(b"id\x81\x80\0\x01\0\x01") && found.ends_with(&[0, 4, 10, 0, 0, 7]),
            "{found:?}"
        );
        let cases = [
            (&b"\x02db"[..], 28, NO_ERROR),
            (b"\x03web", 1, NO_SUCH_NAME),
            (b"\x01a\x03org", 1, SERVER_FAILURE),
        ];
        for (name, kind, code) in cases {
            let response = server.respond(&query(name, kind)).await.unwrap();
            assert_eq!((response[3] & 15, response[7]), (code, 0));
        }
    }

    proptest! {
        #[test]
        fn an_answer_repeats_the_question(rest in prop::collection::vec(0_u8..4, 0..24)) {
            let query = [&b"id\0\0\0\x01"[..], &rest].concat();
            if let Some(question) = Question::parse(&query) {
                prop_assert!(query[HEADER_BYTES..].starts_with(&question.answer(NO_ERROR, &[])[HEADER_BYTES..]));
            }
        }
    }
}
