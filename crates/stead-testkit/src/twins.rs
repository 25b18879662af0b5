//! Compares two moves of identical instances: the engine's own client moves one twin, and Stead moves the other.

use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// What was observed about one twin, such as its settings and files.
pub type Facts = BTreeMap<String, String>;

/// Returns the facts in the engine's records of an instance, with its snapshots, and of its root volume.
pub fn engine_facts(mut record: Value, volume: &Value) -> Facts {
    record["volume"] = json!({ "config": volume["config"], "description": volume["description"] });
    record["state"] = Value::Null;
    let mut facts = Facts::new();
    flatten("", &record, &mut facts);
    for (_, time) in facts.iter_mut().filter(|(key, _)| key.ends_with("_at")) {
        // A transfer rounds times to seconds.
        time.truncate("\"2026-01-01T00:00:00".len());
    }
    facts.retain(|key, _| !key.ends_with("/last_used_at") && !key.ends_with("/size"));
    facts
}

fn flatten(path: &str, value: &Value, facts: &mut Facts) {
    match value {
        Value::Object(map) => map.iter().for_each(|(key, v)| flatten(&format!("{path}/{key}"), v, facts)),
        Value::Array(list) => {
            list.iter().enumerate().for_each(|(n, v)| flatten(&format!("{path}/{n}"), v, facts))
        }
        Value::Null => {}
        other => drop(facts.insert(path.to_owned(), other.to_string())),
    }
}

/// Returns the differences between the two moves. Each argument holds one twin's facts before and after its move. A
/// fact that was equal for both twins must still be equal. Any other fact, such as a UUID, must be treated alike by
/// both moves: both keep it, both change it, or both remove it.
pub fn differences(engine: [&Facts; 2], stead: [&Facts; 2]) -> Vec<String> {
    let keys: BTreeSet<&String> = engine.iter().chain(&stead).flat_map(|facts| facts.keys()).collect();
    let differs = |key: &String| {
        let ([e0, e1], [s0, s1]) = (engine.map(|facts| facts.get(key)), stead.map(|facts| facts.get(key)));
        let alike = (e0 == e1) == (s0 == s1) && e1.is_some() == s1.is_some();
        // Timestamps and host interface names do not count as shared, even if they are equal. Two instances can be
        // created in the same second, and host interface names are random.
        let shared = e0 == s0 && !key.ends_with("_at") && !key.ends_with(".host_name");
        (!alike || shared && e1 != s1)
            .then(|| format!("{key}: engine {e0:?} -> {e1:?}, Stead {s0:?} -> {s1:?}"))
    };
    keys.into_iter().filter_map(differs).collect()
}
