//! Reads a service's `image`, `pull_policy` and `build`.

use super::entry::{Entry, Result};
use crate::{Build, PullPolicy};

/// `built_name` is the name that Docker gives an image without one.
pub(super) fn image(service: &Entry<'_>, built_name: &str) -> Result<(String, PullPolicy, Option<Build>)> {
    let policy = service.read("pull_policy", |policy| {
        policy.convert("always, never, missing, build, daily, weekly or every_DURATION", |text| match text {
            "never" => Some(PullPolicy::Never),
            "build" => Some(PullPolicy::Build),
            "missing" | "if_not_present" | "" => Some(PullPolicy::Missing),
            // A pull of an unchanged image only asks for its digest.
            "always" | "daily" | "weekly" => Some(PullPolicy::Always),
            _ => text.starts_with("every_").then_some(PullPolicy::Always),
        })
    })?;
    let name = service.read("image", |image| {
        let name = image.text()?;
        Ok(if name.starts_with('.') { image.resolve(&name) } else { name })
    })?;
    let name = name.filter(|name| !name.is_empty());
    let build = service.read("build", build)?;
    match (name, build) {
        (Some(name), build) => Ok((name, policy.unwrap_or(PullPolicy::Missing), build)),
        (None, build @ Some(_)) => Ok((built_name.to_lowercase(), PullPolicy::Build, build)),
        (None, None) if service.get("provider").is_some() => Ok((String::new(), PullPolicy::Never, None)),
        (None, None) => Err(service.error("the key `image` is missing")),
    }
}

/// Leaves a URL as it is.
fn location(entry: &Entry<'_>, text: &str) -> String {
    if text.contains("://") || text.starts_with("git@") { text.to_owned() } else { entry.resolve(text) }
}

fn build(entry: &Entry<'_>) -> Result<Build> {
    if !entry.is_mapping() {
        return Ok(Build { context: location(entry, &entry.text()?), ..Build::default() });
    }
    let mut options = Vec::new();
    for (key, option) in [("target", "--target"), ("network", "--network"), ("shm_size", "--shm-size")] {
        let value = entry.read(key, Entry::text)?.filter(|value| !value.is_empty());
        options.extend(value.map(|value| format!("{option}={value}")));
    }
    for (key, option) in [("no_cache", "--no-cache"), ("pull", "--pull")] {
        options.extend(entry.is_set(key)?.then(|| option.to_owned()));
    }
    for (name, place) in entry.assignments("additional_contexts")? {
        options.push(format!("--build-context={name}={}", location(entry, &place.unwrap_or_default())));
    }
    options.extend(entry.texts("ssh")?.into_iter().map(|key| format!("--ssh={key}")));
    let top = entry.reader.top();
    for secret in entry.items("secrets")? {
        let name = secret.get("source").as_ref().unwrap_or(&secret).text()?;
        let id = secret.read("target", Entry::text)?.unwrap_or_else(|| name.clone());
        let definition = top.get("secrets").and_then(|secrets| secrets.get(&name));
        let definition =
            definition.ok_or_else(|| secret.error(format!("{name} is not defined in `secrets`")))?;
        options.push(match definition.read("file", Entry::path)? {
            Some(path) => format!("--secret=id={id},src={path}"),
            None => format!("--secret=id={id},env={}", definition.require("environment")?.text()?),
        });
    }
    let context = entry.read("context", |context| Ok(location(context, &context.text()?)))?;
    let build = Build {
        context: context.unwrap_or_else(|| entry.resolve(".")),
        dockerfile: entry.read("dockerfile", Entry::text)?,
        dockerfile_inline: entry.read("dockerfile_inline", Entry::text)?,
        args: entry
            .assignments("args")?
            .into_iter()
            .filter_map(|(name, value)| Some((name, value?)))
            .collect(),
        options,
    };
    entry.ignore(&["cache_from", "cache_to", "labels", "tags", "platforms", "provenance", "sbom"]);
    entry.warn_of_other_keys();
    Ok(build)
}
