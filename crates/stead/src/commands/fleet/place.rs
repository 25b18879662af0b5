//! `stead fleet place`.

use super::{PolicyFile, Target, directory, print_result};
use crate::{
    cli::{App, Exit, Run},
    commands::parse_key_value,
    error::Result,
    member_shell::ShellArgument,
    output,
};
use clap::Args;
use stead_core::text::one_line;
use stead_fleet::plan::{new_instances, new_instances::LaunchOptions};
use stead_incus::types::Devices;
use stead_placement::{place::Placement, snapshot::InstanceKind};

/// Choose members for new instances without creating them.
///
/// Describe the instances with the same options as for `incus launch`. They are placed together as one batch. The exit
/// code is 1 if an instance cannot be placed.
///
/// Example: stead fleet place web1 web2 web3 -c limits.memory=2GiB -c user.stead.group=web
#[derive(Debug, Args)]
pub struct Place {
    /// Names of the instances.
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    described: LaunchArgs,
    #[command(flatten)]
    policy: PolicyFile,
    #[command(flatten)]
    shell: ShellArgument,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// The options that describe new instances. They match those of `incus launch`.
#[derive(Debug, Args)]
pub struct LaunchArgs {
    /// A profile to apply. May be repeated; later profiles override earlier ones.
    #[arg(long, short, value_name = "NAME", default_value = "default")]
    profile: Vec<String>,
    /// A configuration key to set. May be repeated.
    #[arg(long, short, value_name = "KEY=VALUE", value_parser = parse_key_value)]
    config: Vec<(String, String)>,
    /// A device setting, such as `root,size=10GiB`. May be repeated.
    #[arg(long, short, value_name = "DEVICE,KEY=VALUE", value_parser = device)]
    device: Vec<(String, Vec<(String, String)>)>,
    /// Place virtual machines instead of containers.
    #[arg(long)]
    vm: bool,
    /// Architecture of the instances [default: the architecture of the member that handles the request]
    #[arg(long, value_name = "NAME")]
    architecture: Option<String>,
    /// Project of the instances.
    #[arg(long, value_name = "NAME", default_value = "default")]
    project: String,
    /// Restrict placement to this cluster group.
    #[arg(long, value_name = "NAME")]
    cluster_group: Option<String>,
}

impl LaunchArgs {
    /// Returns the names of the options that are set and apply only to new instances.
    pub fn options_for_new(&self) -> Vec<&'static str> {
        let options = [
            ("--profile", self.profile != ["default"]),
            ("--config", !self.config.is_empty()),
            ("--device", !self.device.is_empty()),
            ("--vm", self.vm),
            ("--architecture", self.architecture.is_some()),
            ("--cluster-group", self.cluster_group.is_some()),
        ];
        options.into_iter().filter_map(|(option, is_given)| is_given.then_some(option)).collect()
    }

    /// Validates the arguments and converts them into launch options.
    pub fn into_options(self) -> Result<LaunchOptions> {
        let mut devices = Devices::new();
        for (name, settings) in self.device {
            devices.entry(name).or_default().extend(settings);
        }
        let options = LaunchOptions {
            kind: if self.vm { InstanceKind::VirtualMachine } else { InstanceKind::Container },
            architecture: self.architecture,
            project: self.project,
            profiles: self.profile,
            config: self.config.into_iter().collect(),
            devices,
            cluster_group: self.cluster_group,
        };
        options.check()?;
        Ok(options)
    }
}

impl Run for Place {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = true;

    fn run(self, app: &App) -> Result<Exit> {
        app.block_on(place(app, self))
    }
}

async fn place(app: &App, args: Place) -> Result<Exit> {
    let policy = args.policy.read(app)?;
    let options = args.described.into_options()?;
    let client = args.target.client(app).await?;
    let facts = args.target.facts(app, &client).await?;
    let shell = args.target.shell(app, &args.shell, &client).await?;
    let placement =
        new_instances::place(&client, facts, &policy, &args.names, &options, &directory(app), shell.as_ref())
            .await?;
    print_result(app, args.json, &placement, render(&placement))?;
    Ok(Exit::success_if(placement.refused.is_empty()))
}

fn render(placement: &Placement) -> String {
    let rows: Vec<Vec<String>> = placement
        .placed
        .iter()
        .map(|p| {
            let percent = format!("{} %", p.level_ppm.div_ceil(10_000));
            vec![p.instance.to_string(), p.member.to_string(), percent]
        })
        .collect();
    let mut text = match rows.is_empty() {
        true => String::new(),
        false => output::table(&["INSTANCE", "MEMBER", "USAGE AFTER"], &rows),
    };
    for r in &placement.refused {
        text += &one_line(format_args!("cannot place {}: {}: {}", r.instance, r.verdict, r.why));
        text.push('\n');
    }
    for finding in &placement.findings {
        text += &format!("{}\n", one_line(finding));
    }
    text
}

/// The name of a device and its settings.
type Device = (String, Vec<(String, String)>);

fn device(text: &str) -> Result<Device, Box<dyn std::error::Error + Send + Sync>> {
    let mut parts = text.split(',');
    let name = parts.next().filter(|n| !n.is_empty() && !n.contains('='));
    let settings: Vec<_> = parts.map(parse_key_value).collect::<Result<_, _>>()?;
    match name {
        Some(name) if !settings.is_empty() => Ok((name.to_owned(), settings)),
        _ => Err("expected DEVICE,KEY=VALUE".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn devices_and_settings() {
        let owned = |k: &str, v: &str| (k.to_owned(), v.to_owned());
        assert_eq!(parse_key_value("user.a=b=c"), Ok(owned("user.a", "b=c")));
        assert_eq!(
            device("root,size=10GiB,pool=fast").unwrap(),
            ("root".to_owned(), vec![owned("size", "10GiB"), owned("pool", "fast")])
        );
        for bad in ["", "root", "root,", "size=1", ",size=1", "root,size"] {
            assert!(device(bad).is_err(), "{bad}");
        }
        assert!(parse_key_value("a").is_err() && parse_key_value("=a").is_err());
    }
}
