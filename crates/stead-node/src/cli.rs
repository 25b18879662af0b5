//! The command line of `stead-node`. The binary target belongs to the `stead` package, so that `cargo install` installs
//! both programs.

use crate::{
    run,
    subcommands::{connections, program},
};
use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    process::ExitCode,
    thread,
    time::Duration,
};
use stead_init::{
    boot::first_stage,
    handle::print_console,
    slots::{SlotError, Slots},
    state::{BootState, Mode},
};
use stead_node_kube::shims;
use stead_spec::{NodeSpec, metal::SlotStatus, node::NamespaceBoot};

const USAGE: &str = "usage: stead-node check FILE | namespace FILE | run | connect ADDRESS:PORT | connections REQUEST | --version
       stead-node as|main USER DIRECTORY [--group=GROUP]... [--limit=RESOURCE:SOFT:HARD]...
                  [--capabilities=HEX] [--seccomp] [--no-new-privileges] -- PROGRAM [ARGUMENT]...
       stead-node slots | install BYTES DIGEST < IMAGE
Run as PID 1 without a command, it is the init process of a VM or a system container.";

/// Runs the command line of this process, or the init system if the process is PID 1.
pub fn main() -> ExitCode {
    if is_init() {
        stead_os::process_state::reset();
    } else if let Some(code) = shims::run() {
        return code;
    }
    let arguments: Vec<String> =
        std::env::args_os().skip(1).map(|a| a.to_string_lossy().into_owned()).collect();
    let args: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let instance = Path::new(NamespaceBoot::IN_INSTANCE);
    match args.as_slice() {
        ["--version" | "-V"] => {
            println!("stead-node {}", env!("CARGO_PKG_VERSION"));
            ExitCode::SUCCESS
        }
        ["check", file] => check(file),
        ["namespace", file] if is_init() => {
            run_as_init(Mode::Namespace, || first_stage::namespace(Path::new(file)))
        }
        ["run"] if is_init() => run_as_init(Mode::Namespace, load_boot_state),
        [] if is_init() && instance.exists() => {
            run_as_init(Mode::Namespace, || first_stage::namespace(instance))
        }
        // Ignore the arguments: the kernel passes unrecognised command-line parameters to init.
        _ if is_init() => run_as_init(Mode::Vm, first_stage::vm),
        ["as", user, directory, rest @ ..] if rest.contains(&"--") => program::exec_as(user, directory, rest),
        ["main", args @ ..] => program::run_main(args),
        [shims::HOOK, root] => shims::run_hook(root),
        ["connect", address] => connect(address),
        ["connections", request] => connections::main(request).unwrap_or_else(|e| {
            eprintln!("stead-node: {e}");
            ExitCode::FAILURE
        }),
        ["slots"] => print_slots(Slots::load().and_then(|slots| slots.status())),
        ["install", size, digest] => install(size, digest),
        ["console", user, directory, rest @ ..] if rest.contains(&"--") => match program::take_console() {
            Ok(()) => program::exec_as(user, directory, rest),
            Err(e) => {
                eprintln!("stead-node: cannot use the console: {e}");
                ExitCode::from(126)
            }
        },
        ["--help" | "-h"] => {
            println!("{USAGE}");
            ExitCode::SUCCESS
        }
        ["namespace", _] | ["run"] => {
            eprintln!("stead-node: this command must run as PID 1");
            ExitCode::from(2)
        }
        _ => {
            eprintln!("{USAGE}");
            ExitCode::from(2)
        }
    }
}

fn is_init() -> bool {
    std::process::id() == 1
}

fn connect(address: &str) -> ExitCode {
    let Ok(parsed) = address.parse() else {
        eprintln!("{USAGE}");
        return ExitCode::from(2);
    };
    crate::subcommands::connect::bridge_stdio(parsed).map_or_else(
        |e| {
            eprintln!("stead-node: {address}: {e}");
            ExitCode::FAILURE
        },
        |()| ExitCode::SUCCESS,
    )
}

/// Writes an image from stdin to the inactive A/B slot of a bare-metal machine.
fn install(size: &str, digest: &str) -> ExitCode {
    let (Ok(size), Ok(digest)) = (size.parse(), digest.parse()) else {
        eprintln!("{USAGE}");
        return ExitCode::from(2);
    };
    let installed = Slots::load().and_then(|slots| {
        slots.install(&mut std::io::stdin().lock(), size, &digest)?;
        slots.status()
    });
    print_slots(installed)
}

/// Prints the status of the A/B slots as JSON.
fn print_slots(status: Result<SlotStatus, SlotError>) -> ExitCode {
    match status.map(|status| serde_json::to_string(&status)) {
        Ok(Ok(json)) => {
            println!("{json}");
            ExitCode::SUCCESS
        }
        Ok(Err(e)) => {
            eprintln!("{e}");
            ExitCode::FAILURE
        }
        Err(e) => {
            eprintln!("{}", stead_os::chain(&e));
            ExitCode::FAILURE
        }
    }
}

/// Validates a node spec and prints the result.
fn check(file: &str) -> ExitCode {
    let result = std::fs::read_to_string(file)
        .map_err(|e| format!("{file}: {e}"))
        .and_then(|text| NodeSpec::from_json(file, &text).map_err(|e| e.to_string()));
    match result {
        Ok(spec) => {
            println!("{file}: {} of {}", spec.name, spec.cluster);
            ExitCode::SUCCESS
        }
        Err(reason) => {
            eprintln!("{reason}");
            ExitCode::from(2)
        }
    }
}

/// Loads the state that the first stage saved.
fn load_boot_state() -> BootState {
    BootState::take().unwrap_or_else(|e| {
        let mut state = BootState::new(Mode::Namespace);
        state.rescue = Some(format!("cannot read the state of the first stage: {e}"));
        state
    })
}

/// Runs as PID 1. This never returns, because if PID 1 exits, the kernel panics or the namespace silently disappears.
/// After a Rust panic, the node enters rescue mode. After repeated panics, it waits to be reset, or reboots into the
/// previous image if the current image is on trial.
fn run_as_init(mode: Mode, stage: impl FnOnce() -> BootState) -> ExitCode {
    let mut state = catch_unwind(AssertUnwindSafe(stage)).unwrap_or_else(|_| {
        let mut state = BootState::new(mode);
        state.rescue = Some("the first boot stage panicked; see the console for details".into());
        state
    });
    for _ in 0..3 {
        let mut after = state.clone();
        match catch_unwind(AssertUnwindSafe(|| run::node(state))) {
            Ok(Ok(())) => print_console(format_args!("the kernel did not stop the machine")),
            Ok(Err(e)) => print_console(format_args!("{e}")),
            Err(_) => {
                after.rescue = Some("the second boot stage panicked; see the console for details".into())
            }
        }
        thread::sleep(Duration::from_secs(1));
        state = after;
    }
    let slots = state.metal.and_then(|metal| metal.slots);
    if slots.and_then(|slots| slots.status().ok()).is_some_and(|status| status.is_trial()) {
        print_console(format_args!("giving up; rebooting into the previous image"));
        let _ = rustix::system::reboot(rustix::system::RebootCommand::Restart);
    }
    print_console(format_args!("giving up; waiting for a reset"));
    loop {
        thread::park();
    }
}
