// Uploads one file as a workflow artifact, with version 4 of the protocol that actions/upload-artifact uses. A post step
// cannot call that action.

import { createHash } from "node:crypto";
import { setTimeout } from "node:timers/promises";
import { gzipSync } from "node:zlib";

const SERVICE = "/twirp/github.actions.results.api.v1.ArtifactService";
const ATTEMPTS = 4;
const REQUEST_TIMEOUT_MS = 5 * 60_000;

export async function upload(name, fileName, contents) {
  const { ACTIONS_RUNTIME_TOKEN: token, ACTIONS_RESULTS_URL: server } = process.env;
  if (!token || !server) throw new Error("this runner has no artifact service");
  const call = async (method, fields) => {
    const response = await request(method, new URL(`${SERVICE}/${method}`, server), {
      method: "POST",
      headers: { authorization: `Bearer ${token}`, "content-type": "application/json" },
      body: JSON.stringify({ ...jobIds(token), name, ...fields }),
    });
    const answer = await response.json();
    if (!answer.ok) throw new Error(`${method} was refused`);
    return answer;
  };
  const archive = zip(fileName, contents);
  const created = await call("CreateArtifact", { version: 4 });
  await request("the upload", created.signed_upload_url ?? created.signedUploadUrl, {
    method: "PUT",
    headers: { "x-ms-blob-type": "BlockBlob", "content-type": "application/zip" },
    body: archive,
  });
  const hash = `sha256:${createHash("sha256").update(archive).digest("hex")}`;
  await call("FinalizeArtifact", { size: String(archive.length), hash });
}

/** Reads the IDs of the run and the job from the scope `Actions.Results:RUN:JOB` of the runner's token. */
function jobIds(token) {
  const { scp = "" } = JSON.parse(Buffer.from(token.split(".")[1], "base64url"));
  const [, run, job] = scp.match(/(?:^| )Actions\.Results:([^: ]+):([^: ]+)/) ?? [];
  if (!job) throw new Error("the runner's token does not allow uploads");
  return { workflow_run_backend_id: run, workflow_job_run_backend_id: job };
}

/** Sends a request, and retries temporary failures. Errors name `what`, because a signed URL is a secret. */
async function request(what, url, options) {
  for (let attempt = 1; ; attempt++) {
    const isLast = attempt === ATTEMPTS;
    const response = await fetch(url, { ...options, signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) }).catch((error) => {
      if (isLast) throw new Error(`${what} failed`, { cause: error.cause ?? error });
    });
    if (response?.ok) return response;
    const isPermanent = response && response.status < 500 && response.status !== 429;
    if (isLast || isPermanent) throw new Error(`${what} failed with HTTP ${response.status}`);
    await setTimeout(500 * 2 ** attempt);
  }
}

/** Returns a ZIP archive with one uncompressed file of less than 4 GiB (PKWARE's APPNOTE.TXT, section 4.3). */
function zip(fileName, contents) {
  const integer = (size) => (value) => {
    const bytes = Buffer.alloc(size);
    bytes.writeUIntLE(value, 0, size);
    return bytes;
  };
  const [u16, u32] = [integer(2), integer(4)];
  const name = Buffer.from(fileName);
  // A gzip stream ends with the same CRC-32 and a length. Older versions of Node.js have no zlib.crc32.
  const crc = gzipSync(contents, { level: 0 }).subarray(-8, -4);
  const [version, flags, stored, midnight, january1980, none] = [20, 0, 0, 0, 0x21, 0].map(u16);
  const size = u32(contents.length);
  const entry = [version, flags, stored, midnight, january1980, crc, size, size, u16(name.length), none];
  const file = Buffer.concat([u32(0x04034b50), ...entry, name, contents]);
  // After the entry: the comment's length, the disk, the internal and external attributes, and the file's offset.
  const directory = Buffer.concat([u32(0x02014b50), version, ...entry, none, none, none, u32(0), u32(0), name]);
  const end = [u32(0x06054b50), none, none, u16(1), u16(1), u32(directory.length), u32(file.length), none];
  return Buffer.concat([file, directory, ...end]);
}
