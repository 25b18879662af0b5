// The interface to the GitHub Actions runner, and running programs. Arguments are always passed as a vector.

import { spawnSync } from "node:child_process";
import { randomUUID } from "node:crypto";
import { appendFileSync } from "node:fs";
import { homedir } from "node:os";
import { join } from "node:path";

export const input = (name) => (process.env[`INPUT_${name.toUpperCase()}`] ?? "").trim();

/** Returns a value that the main step saved with `saveState`. */
export const state = (name) => process.env[`STATE_${name}`];

function append(file, name, value) {
  const delimiter = randomUUID();
  appendFileSync(process.env[file], `${name}<<${delimiter}\n${value}\n${delimiter}\n`);
}

export const saveState = (name, value) => append("GITHUB_STATE", name, value);
export const setOutput = (name, value) => append("GITHUB_OUTPUT", name, value);
export const exportVariable = (name, value) => append("GITHUB_ENV", name, value);

/** Prints an annotation. `level` is "notice", "warning" or "error". */
export function annotate(level, message) {
  console.log(`::${level}::${message.replace(/[%\r\n]/g, encodeURIComponent)}`);
}

/** Returns an error's message, followed by that of its cause. `fetch` puts the useful part in the cause. */
export const describe = (error) => [error.message, error.cause?.message].filter(Boolean).join(": ");

/** Variables that sudo would drop. They may hold passwords, so they are preserved rather than passed as arguments. */
const PRESERVED = /^((https?|no)_proxy|DOCKER_CONFIG|REGISTRY_AUTH_FILE|SSL_CERT_(FILE|DIR))$/i;

/** Runs a program as root, with the extra variables in `env`. With `capture`, returns its standard output. */
export function asRoot(command, { env = {}, capture = false } = {}) {
  const variables = Object.entries(env).map(([name, value]) => `${name}=${value}`);
  // Root uses the registry logins of the job's user.
  const inherited = { DOCKER_CONFIG: join(homedir(), ".docker"), ...process.env };
  const preserve = `--preserve-env=${Object.keys(inherited).filter((name) => PRESERVED.test(name)).join(",")}`;
  const sudo = process.getuid() === 0 ? [] : ["sudo", "--non-interactive", "--set-home", preserve];
  const [program, ...args] = [...sudo, "env", ...variables, ...command];
  // Programs may quote inputs, which the runner must not interpret as workflow commands.
  const token = randomUUID();
  console.log(`::stop-commands::${token}`);
  const stdio = ["ignore", capture ? "pipe" : "inherit", 1];
  const result = spawnSync(program, args, { env: inherited, stdio, encoding: "utf8" });
  console.log(`\n::${token}::`);
  if (result.error) throw new Error(`cannot run ${program}`, { cause: result.error });
  if (result.status !== 0) {
    throw new Error(`${command.join(" ")} failed (${result.signal ?? `exit code ${result.status}`})`);
  }
  return result.stdout;
}

/** Runs stead as root. sudo drops the job's environment, so the `STEAD_` variables are passed on. */
export function stead(program, args, { env = {}, capture = false } = {}) {
  const own = Object.fromEntries(Object.entries(process.env).filter(([name]) => name.startsWith("STEAD_")));
  return asRoot([program, ...args], { env: { ...own, ...env }, capture });
}

/** Gives files that root created to the job's user. */
export const takeOwnership = (path) => asRoot(["chown", "-R", `${process.getuid()}:${process.getgid()}`, "--", path]);
