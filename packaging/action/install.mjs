// Finds or installs stead on the runner.

import { createHash } from "node:crypto";
import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { delimiter, join, resolve } from "node:path";
import { asRoot, input } from "./runner.mjs";

const INSTALLED = "/usr/bin/stead";
const DOWNLOAD_TIMEOUT_MS = 10 * 60_000;
const ARCHITECTURES = { x64: "amd64", arm64: "arm64" };

/** Returns the path of stead and, if it came from a release on github.com, the registry with that release's images. */
export async function install(directory) {
  if (input("package")) {
    const file = resolve(input("package"));
    if (!file.endsWith(".deb") || !existsSync(file)) throw new Error(`package: ${file} is not a .deb file`);
    installPackage(file);
    return { program: INSTALLED };
  }
  const found = process.env.PATH.split(delimiter).map((dir) => resolve(dir, "stead")).find(existsSync);
  if (found) return { program: found };

  const { GITHUB_ACTION_REPOSITORY: repository, GITHUB_SERVER_URL: server } = process.env;
  if (!repository) throw new Error("stead is not installed; set the input `package` to a .deb from `make dist`");
  installPackage(await downloadRelease(`${server}/${repository}`, directory));
  const registry = server === "https://github.com" ? `ghcr.io/${repository.toLowerCase()}` : undefined;
  return { program: INSTALLED, registry };
}

/** Downloads the .deb of the action's own version, checks its digest and returns its path. */
async function downloadRelease(repository, directory) {
  const manifest = readFileSync(new URL("../../Cargo.toml", import.meta.url), "utf8");
  const [, version] = manifest.match(/^version = "(.*)"$/m);
  const name = `stead_${version}_${ARCHITECTURES[process.arch]}.deb`;
  const get = async (file) => {
    const url = `${repository}/releases/download/v${version}/${file}`;
    const response = await fetch(url, { signal: AbortSignal.timeout(DOWNLOAD_TIMEOUT_MS) });
    if (!response.ok) {
      throw new Error(
        `cannot download ${url} (HTTP ${response.status}); if version ${version} has not been released, ` +
          "set the input `package` to a .deb from `make dist`",
      );
    }
    return Buffer.from(await response.arrayBuffer());
  };
  const sums = (await get("SHA256SUMS")).toString().split("\n");
  const bytes = await get(name);
  if (!sums.includes(`${createHash("sha256").update(bytes).digest("hex")}  ${name}`)) {
    throw new Error(`${name} does not match its entry in SHA256SUMS`);
  }
  writeFileSync(join(directory, name), bytes);
  return join(directory, name);
}

function installPackage(file) {
  const env = { DEBIAN_FRONTEND: "noninteractive" };
  const apt = (...args) => asRoot(["apt-get", "--yes", "-q", "-o", "DPkg::Lock::Timeout=300", ...args], { env });
  try {
    apt("install", file);
  } catch {
    // The package lists in a runner's image are often missing or out of date.
    apt("update");
    apt("install", file);
  }
}
