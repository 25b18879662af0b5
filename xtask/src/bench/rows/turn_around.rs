//! Measures the time from changing an overlay file until three nodes are running with it.
//!
//! The baseline reimplements xcluster's method: pack the overlay, put it on a CD, and reboot all machines into a
//! busybox init that unpacks it.

use crate::bench::{
    Bench, cpio,
    measure::{median, output, seconds},
    qemu::{Qemu, READY},
    row::{Bounds, Row},
    stead::Cluster,
};
use anyhow::{Context, Result, anyhow, ensure};
use std::{fs, path::Path, process::Command, thread};

/// The ratio to the baseline for namespace nodes.
const NAMESPACES: Bounds = Bounds::limit(0.06).goal(0.2);
/// The same for forks, which are VMs like the baseline.
const FORKS: Bounds = Bounds::limit(0.6).goal(0.5);
const NAME: &str = "bench-turn";
const NODES: usize = 3;
const FILE: &str = "etc/stead-bench";

pub fn run(bench: &Bench) -> Result<Vec<Row>> {
    bench.image("base")?;
    let file =
        |machine: &str| format!("image: base\nnodes: {NODES}\nmachine: {machine}\noverlays: [overlay]\n");
    let with_stead = |machine: &str| {
        let cluster = bench.cluster(NAME, &file(machine))?;
        turn(bench, &cluster, 0)?;
        let times = (1..=bench.slow_runs()).map(|version| turn(bench, &cluster, version));
        anyhow::Ok(median(times.collect::<Result<_>>()?))
    };
    let (in_namespaces, as_forks) =
        (with_stead("{backend: namespace}")?, with_stead("{backend: qemu, fork: true}")?);

    // Give the baseline the same QEMU options as a Stead machine.
    let cluster = bench.cluster(NAME, "image: base\nnodes: 1\nmachine: {backend: qemu, memory: 256MiB}\n")?;
    cluster.up()?;
    let qemu = Qemu::running(NAME)?;
    cluster.down()?;
    let artifacts = bench.artifacts("base")?;
    let artifact = |what: &str| {
        artifacts.iter().find(|(name, _)| name == what).with_context(|| format!("base has no {what}"))
    };
    let (kernel, initrd) = (&artifact("vmlinux")?.1, cluster.dir().join("initrd"));
    fs::write(&initrd, xcluster_initrd(&artifact("layer kernel")?.1, cluster.dir())?)?;
    let baseline = |version| {
        change(cluster.dir(), version)?;
        seconds(|| xcluster_turn(&qemu, kernel, &initrd, cluster.dir()))
    };
    let baseline = median((1..=bench.slow_runs()).map(baseline).collect::<Result<_>>()?);
    Ok(vec![
        Row::against("a changed file runs on 3 namespace nodes", "s", in_namespaces, baseline, NAMESPACES),
        Row::against("a changed file runs on 3 emulated VMs", "s", as_forks, baseline, FORKS),
    ])
}

fn change(dir: &Path, version: usize) -> Result<()> {
    fs::create_dir_all(dir.join("overlay/etc"))?;
    fs::write(dir.join("overlay").join(FILE), format!("{READY} {version}\n"))
        .context("cannot write the overlay")
}

fn turn(bench: &Bench, cluster: &Cluster<'_>, version: usize) -> Result<f64> {
    change(cluster.dir(), version)?;
    let took = cluster.up()?;
    let stdout = output(&mut bench.stead(["exec", NAME, "--all", "--", "cat", &format!("/{FILE}")]))?;
    ensure!(
        stdout.matches(&format!("{READY} {version}")).count() == NODES,
        "not all nodes have the new overlay: {stdout}"
    );
    Ok(took)
}

/// Runs one iteration of xcluster's method. A machine counts as up once it has printed the overlay file.
fn xcluster_turn(qemu: &Qemu, kernel: &Path, initrd: &Path, dir: &Path) -> Result<()> {
    output(Command::new("tar").args(["-cf", "overlay.tar", "-C", "overlay", "."]).current_dir(dir))?;
    output(
        Command::new("xorriso")
            .args(["-as", "mkisofs", "-quiet", "-r", "-o", "cd.iso", "overlay.tar"])
            .current_dir(dir),
    )?;
    let drive = [
        "-drive".to_owned(),
        format!("file={},if=virtio,format=raw,readonly=on", dir.join("cd.iso").display()),
    ];
    thread::scope(|scope| {
        let machines: Vec<_> =
            (0..NODES).map(|_| scope.spawn(|| qemu.boot(kernel, initrd, &drive))).collect();
        machines
            .into_iter()
            .try_for_each(|machine| machine.join().map_err(|_| anyhow!("a thread panicked"))?)
    })
}

fn xcluster_initrd(modules: &Path, dir: &Path) -> Result<Vec<u8>> {
    let tree = dir.join("modules");
    output(Command::new("unsquashfs").args(["-quiet", "-no-progress", "-dest"]).arg(&tree).arg(modules))?;
    let mut archive = cpio::Archive::default();
    for directory in ["bin", "dev", "cd"] {
        archive.directory(directory);
    }
    let mut init =
        "#!/bin/busybox sh\n/bin/busybox --install -s /bin\nmount -t devtmpfs dev /dev\n".to_owned();
    // A driver that is built into the kernel has no module file, so skip it.
    for name in ["virtio_blk", "cdrom", "isofs"] {
        let found = output(Command::new("find").arg(&tree).args(["-name", &format!("{name}.ko*")]))?;
        if let Some(file) = found.lines().next() {
            archive.program(
                name,
                &Command::new("xz").args(["--decompress", "--force", "--stdout", file]).output()?.stdout,
            );
            init += &format!("insmod /{name}\n");
        }
    }
    init += &format!(
        "mount -r -t iso9660 /dev/vda /cd && tar -xf /cd/overlay.tar -C / && cat /{FILE} && sleep 3600\n"
    );
    archive.console("dev/console");
    archive.program(
        "bin/busybox",
        &fs::read(stead_os::command::find("busybox").context("busybox is not installed")?)?,
    );
    archive.program("init", init.as_bytes());
    Ok(archive.finish())
}
