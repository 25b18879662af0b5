// The action's post step: uploads a support bundle unless the job succeeded, and deletes the cluster. A failure here is
// only a warning, so that it does not change the job's result.

import { randomUUID } from "node:crypto";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { upload } from "./artifact.mjs";
import { annotate, describe, input, state, stead, takeOwnership } from "./runner.mjs";

const [program, name, directory] = ["program", "name", "directory"].map(state);
const BUNDLE = "support-bundle.tar.gz";

async function uploadBundle() {
  const file = join(directory, BUNDLE);
  stead(program, ["cluster", "support-bundle", "-o", file, "--", name]);
  takeOwnership(file);
  // Artifact names must be unique in a run, and all jobs of a matrix have the same GITHUB_JOB.
  const artifact = input("artifact-name") || `stead-${process.env.GITHUB_JOB}-${name}-${randomUUID().slice(0, 8)}`;
  await upload(artifact, BUNDLE, readFileSync(file));
  annotate("notice", `uploaded the support bundle of cluster ${name} as artifact ${artifact}`);
}

async function attempt(what, step) {
  try {
    await step();
  } catch (error) {
    annotate("warning", `cannot ${what}: ${describe(error)}`);
  }
}

// There is no state if the main step failed before it tried to create the cluster.
if (program) {
  if (input("job-status") !== "success") await attempt("upload the support bundle", uploadBundle);
  await attempt("delete the cluster", () => stead(program, ["down", "--if-exists", "--", name]));
}
