#!/usr/bin/env python3
"""Runs the scenarios of bugs.toml against the buggy and the fixed version of each system, and prints the score."""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
import threading
import time
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import software

HERE = Path(__file__).resolve().parent
WORK = HERE.parent / "build/bugs"
STEAD = os.environ.get("STEAD", str(HERE.parent / "build/stead"))
MAX_SECONDS = {"scripted": 10 * 60, "blind": 20 * 60, "hunt": 60 * 60}
MAX_SEEDS = {"scripted": 5, "blind": 1000, "hunt": 1000}
MIN_FIXED_SEEDS = 3


@dataclass(frozen=True)
class Bug:
    name: str
    buggy: str = ""
    fixed: str = ""
    scripted: str = ""
    blind: str = ""
    check: str = ""
    symptom: str = ""
    log: str = ""

    @property
    def system(self) -> str:
        return self.name.split("-")[0]


@dataclass
class Search:
    """The result of running the seeds of one scenario."""

    directory: Path
    # The seeds that have ended, by their verdicts.
    seeds: dict[str, list[int]] = field(default_factory=dict)
    # For the name of each bug that was seen, the first seed that showed it and the seconds until then.
    found: dict[str, tuple[int, int]] = field(default_factory=dict)

    def verdicts(self) -> str:
        return ", ".join(f"{len(seeds)} {verdict}" for verdict, seeds in sorted(self.seeds.items())) or "no seed"


def prepare(system: str, version: str) -> Path:
    """Returns a copy of the system's directory, in which `software` is this version."""
    installed, directory = WORK / f"software/{system}-{version}", WORK / f"{system}-{version}"
    software.install(system, version, installed)
    subprocess.run([STEAD, "image", "build", HERE / system / "image.yaml"], check=True, stdout=subprocess.DEVNULL)
    shutil.copytree(HERE / system, directory, dirs_exist_ok=True)
    (directory / "software").unlink(missing_ok=True)
    (directory / "software").symlink_to(installed)
    return directory


def logs_match(bundle: Path, pattern: str) -> bool:
    with tarfile.open(bundle) as archive:
        files = (archive.extractfile(member) for member in archive if member.name.endswith(".log"))
        return any(re.search(pattern, file.read().decode(errors="replace")) for file in files if file)


def shown_by(run: Path, scenario: Path, bugs: Sequence[Bug]) -> list[Bug]:
    """Returns the bugs whose symptoms a failed run has."""
    command = [STEAD, "test", str(scenario), "--json", "--check", str(run / "history.jsonl")]
    report = json.loads(subprocess.run(command, capture_output=True, check=False).stdout)
    failed = [finding for finding in report["runs"][0]["findings"] if finding["verdict"] == "failed"]

    def is_shown(bug: Bug) -> bool:
        findings = [json.dumps(finding) for finding in failed if finding["check"].endswith(bug.check)]
        has_symptom = any(re.search(bug.symptom, finding) for finding in findings)
        return has_symptom and (not bug.log or logs_match(run / "support.tar.gz", bug.log))

    return [bug for bug in bugs if is_shown(bug)]


def search(scenario: Path, mode: str, bugs: Sequence[Bug], seeds: int, jobs: int) -> Search:
    """Runs seeds until all of the bugs, if there are any, have been seen, or the mode's time is over."""
    result = Search(scenario.with_suffix(f".{mode}.results"))
    options = ["--no-shrink", f"--output={result.directory}", f"--seeds={seeds}", f"--jobs={jobs}"]
    began, last_line = time.monotonic(), ""
    with subprocess.Popen(
        [STEAD, "test", str(scenario), *options], stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
    ) as test:
        timer = threading.Timer(MAX_SECONDS[mode], test.terminate)
        timer.daemon = True
        timer.start()
        for last_line in test.stderr or []:
            ended = re.fullmatch(r"seed (\d+): (passed|failed|inconclusive)\n", last_line)
            if not ended:
                continue
            seed, verdict, seconds = int(ended[1]), ended[2], round(time.monotonic() - began)
            print(f"{scenario.relative_to(WORK)} after {seconds} s: {last_line}", end="", file=sys.stderr)
            result.seeds.setdefault(verdict, []).append(seed)
            wanted = [bug for bug in bugs if bug.name not in result.found]
            if verdict == "failed" and wanted:
                for bug in shown_by(result.directory / f"seed-{seed}", scenario, wanted):
                    result.found[bug.name] = (seed, seconds)
                if len(result.found) == len(bugs):
                    test.terminate()
        timer.cancel()
    if not result.seeds:
        print(f"no seed of {scenario} ran; see {result.directory}: {last_line}", file=sys.stderr)
    return result


def score(bugs: Sequence[Bug], mode: str, jobs: int) -> dict[str, tuple[bool, str]]:
    """Returns whether each bug counts, and why. The bugs must have the same versions and scenario."""
    first, name = bugs[0], getattr(bugs[0], mode)
    if not name:
        return {bug.name: (False, "no scenario") for bug in bugs}
    buggy = search(prepare(first.system, first.buggy) / name, mode, bugs, MAX_SEEDS[mode], jobs)
    scores = {bug.name: (False, f"missed ({buggy.verdicts()})") for bug in bugs}
    seen = [bug for bug in bugs if bug.name in buggy.found]
    fixed = None
    if seen and first.fixed:
        seeds = max(MIN_FIXED_SEEDS, *(seed for seed, _ in buggy.found.values()))
        fixed = search(prepare(first.system, first.fixed) / name, mode, seen, seeds, jobs)
    for bug in seen:
        summary = "seed {} of {version}, after {} s".format(*buggy.found[bug.name], version=bug.buggy)
        if fixed is None:
            scores[bug.name] = (True, summary)
        elif bug.name in fixed.found:
            scores[bug.name] = (False, f"{summary}; {bug.fixed} has the symptom too")
        else:
            # A fixed version that never passes may only be failing before it gets to the bug.
            scores[bug.name] = ("passed" in fixed.seeds, f"{summary}; not in {bug.fixed} ({fixed.verdicts()})")
    return scores


def benchmark(bugs: Sequence[Bug], only: tuple[str, ...], mode: str, jobs: int) -> None:
    directory = WORK / "scores" / mode
    directory.mkdir(parents=True, exist_ok=True)
    groups: dict[tuple[str, ...], list[Bug]] = {}
    for bug in bugs:
        if bug.name.startswith(only):
            groups.setdefault((bug.system, bug.buggy, bug.fixed, getattr(bug, mode)), []).append(bug)
    for group in groups.values():
        for name, result in score(group, mode, jobs).items():
            (directory / f"{name}.json").write_text(json.dumps(result))

    # The table includes the results of earlier parts.
    results = {file.stem: json.loads(file.read_text()) for file in sorted(directory.glob("*.json"))}
    for name, (counts, summary) in results.items():
        print(f"{'found' if counts else '-':5}  {name:22} {summary}")
    found = sum(counts for counts, _ in results.values())
    print(f"{mode}: {found} of {len(bugs)} found, {len(bugs) - len(results)} not run")


def hunt(system: str, version: str, scenario: str, jobs: int) -> None:
    result = search(prepare(system, version) / scenario, "hunt", [], MAX_SEEDS["hunt"], jobs)
    print(f"{system} {version}: {result.verdicts()}; the report is in {result.directory}")


def main() -> None:
    bugs = [Bug(name, **keys) for name, keys in tomllib.loads((HERE / "bugs.toml").read_text()).items()]
    hunted = tomllib.loads((HERE / "hunt.toml").read_text())
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("only", nargs="*", help="the starts of the names of the bugs to run, such as etcd")
    parser.add_argument("--mode", choices=MAX_SECONDS, help="default: scripted, and then blind")
    parser.add_argument("--jobs", type=int, help="clusters at once (default: 1 if scripted, or else 2 per CPU)")
    arguments = parser.parse_args()
    names = list(hunted) if arguments.mode == "hunt" else [bug.name for bug in bugs]
    for prefix in arguments.only:
        if not any(name.startswith(prefix) for name in names):
            parser.error(f"no name starts with {prefix}; the names are {', '.join(names)}")
    only = tuple(arguments.only or names)

    for mode in [arguments.mode] if arguments.mode else ["scripted", "blind"]:
        jobs = arguments.jobs or (1 if mode == "scripted" else 2 * len(os.sched_getaffinity(0)))
        if mode != "hunt":
            benchmark(bugs, only, mode, jobs)
            continue
        for system, keys in hunted.items():
            if system.startswith(only):
                hunt(system, keys["version"], keys["scenario"], jobs)


if __name__ == "__main__":
    main()
