//! `stead net connect`.

use crate::{
    catalogue::Operand,
    cli::{App, Exit, Run},
    error::{Error, Result},
    naming::Select,
    output,
};
use clap::Args;
use stead_cluster::access::remote;
use stead_core::ClusterName;
use stead_operations::lab::{
    Destination,
    connections::{Backend, Broken, Connections, Summary},
};
use stead_spec::{
    connections::{MAX_OPEN, Mode, Request},
    faults::parse_time,
};

/// Open many connections from a node, and show which backends answer.
///
/// Each TCP connection sends an HTTP request, and each UDP flow a datagram. The first line of the answer counts as the
/// backend's name. The toolbox image answers with its pod's name, and also reports the source address that it sees. The
/// command exits with 1 if a connection fails or breaks.
///
/// Example: stead net connect lab tester1 service/web --connections 400
#[derive(Debug, Args)]
pub struct Connect {
    /// Cluster name or cluster file.
    cluster: ClusterName,
    /// Source node.
    from: String,
    /// Destination: `NODE:PORT`, `NODE:NETWORK:PORT`, `ADDRESS:PORT` or `service/[NAMESPACE/]NAME[:PORT]`.
    to: Destination,
    /// Number of connections.
    #[arg(long, value_name = "NUMBER", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    connections: u32,
    /// Use UDP instead of TCP.
    #[arg(long)]
    udp: bool,
    /// Keep the connections open for this long, with four requests per second on each, and report when each one breaks.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    hold: Option<u64>,
    /// How long a connection may wait for an answer before it counts as failed or broken.
    #[arg(long, value_name = "TIME", default_value = "3s", value_parser = parse_time)]
    timeout: u64,
    #[command(flatten)]
    select: Select,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Run for Connect {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;
    const AFTER_CLUSTER: Operand = Operand::Node;

    fn run(self, app: &App) -> Result<Exit> {
        let count = self.connections;
        if self.hold.is_some() && count > MAX_OPEN {
            return Err(Error::bad_input(format!("--hold allows at most {MAX_OPEN} connections")));
        }
        if self.timeout == 0 {
            return Err(Error::bad_input("--timeout must be longer than 0"));
        }
        let summary = app.block_on(async {
            let from = remote::require_node(&app.host, &self.cluster, &self.from)?;
            let endpoint = self.to.resolve(&self.select.host(app), &self.cluster, &from, self.udp).await?;
            let mode = self.hold.map_or(Mode::Count { count }, |for_us| Mode::Hold { count, for_us });
            let request =
                Request { to: endpoint.socket_address()?, udp: endpoint.udp, timeout_us: self.timeout, mode };
            let agent = remote::connect(&app.host, &self.cluster, &self.from)?;
            let mut connections = Connections::start(&agent, &request).await?;
            let mut summary = Summary::new(&request);
            while let Some(event) = connections.next().await? {
                if let Some(broken) = summary.add(event) {
                    if !self.json {
                        app.output.print(broken_line(broken))?;
                    }
                } else if self.hold.is_some() && summary.connections == count {
                    let open = count - summary.failures.values().sum::<u32>();
                    app.output.print_err(format_args!("holding {open} connections to {}", request.to));
                }
            }
            Ok(summary)
        })?;
        if self.json {
            app.output.json(&summary)?
        } else {
            app.output.print(text(&summary))?
        }
        Ok(Exit::success_if(summary.failures.is_empty() && summary.broken.is_empty()))
    }
}

fn seconds(time_us: u64) -> String {
    format!("{:.2} s", time_us as f64 / 1e6)
}

fn broken_line(Broken { connection, backend, last_answer_us, error, .. }: &Broken) -> String {
    format!("connection {connection} to {backend} broke after {}: {error}\n", seconds(*last_answer_us))
}

fn text(summary: &Summary) -> String {
    let row = |(name, backend): (&String, &Backend)| {
        let sources = Vec::from_iter(backend.sources.keys().map(ToString::to_string));
        vec![
            if name.is_empty() { "-".to_owned() } else { name.clone() },
            backend.connections.to_string(),
            sources.join(" "),
        ]
    };
    let rows = Vec::from_iter(summary.backends.iter().map(row));
    let mut text = if rows.is_empty() {
        String::new()
    } else {
        output::table(&["BACKEND", "CONNECTIONS", "SOURCES"], &rows)
    };
    text.extend(summary.failures.iter().map(|(error, count)| format!("{count} failed: {error}\n")));
    let Summary { to, protocol, connections, .. } = summary;
    let answered = connections - summary.failures.values().sum::<u32>();
    text += &format!(
        "{answered} of {connections} connections to {to}/{protocol} answered in {}",
        seconds(summary.took_us)
    );
    text.extend((!summary.broken.is_empty()).then(|| format!("; {} broke", summary.broken.len())));
    text + "\n"
}
