//! Adds an image to an OCI image index, so that one tag serves several architectures.

use super::error::{Result, TransferError};
use crate::{
    digest,
    oci::{INDEX_TYPES, RawImage},
};
use serde_json::{Value, json};

/// Returns the index that lists `image` for `architecture`, and the other entries of `existing`, which is the document
/// that the tag `origin` has now.
pub(super) fn with_image(
    origin: &str,
    existing: Option<&[u8]>,
    image: &RawImage,
    architecture: &str,
) -> Result<RawImage> {
    let mut index = match existing {
        Some(bytes) => serde_json::from_slice(bytes)
            .map_err(|e| TransferError::invalid(origin, format!("cannot parse the manifest: {e}")))?,
        None => json!({ "schemaVersion": 2, "mediaType": INDEX_TYPES[0], "manifests": [] }),
    };
    let Some(entries) = index.get_mut("manifests").and_then(Value::as_array_mut) else {
        return Err(TransferError::NotAnIndex { reference: origin.to_owned() });
    };
    let platform = json!({ "architecture": architecture, "os": "linux" });
    entries.retain(|entry| ["architecture", "os"].iter().any(|key| entry["platform"][key] != platform[key]));
    entries.push(json!({
        "mediaType": image.media_type,
        "digest": image.digest,
        "size": image.manifest.len(),
        "platform": platform,
    }));
    // The digest of the index then does not depend on the order of the pushes.
    entries.sort_by_key(|entry| entry["platform"]["architecture"].to_string());
    let media_type = index["mediaType"].as_str().unwrap_or(INDEX_TYPES[0]).to_owned();
    let manifest = index.to_string().into_bytes();
    Ok(RawImage { digest: digest::of_bytes(&manifest), manifest, media_type, blobs: Vec::new() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(pushes: &[(&str, &str)]) -> Vec<u8> {
        let add = |index: Option<Vec<u8>>, (architecture, text): &(&str, &str)| {
            let manifest = text.as_bytes().to_vec();
            let image = RawImage {
                digest: digest::of_bytes(&manifest),
                manifest,
                media_type: "m".into(),
                blobs: vec![],
            };
            Some(with_image("r", index.as_deref(), &image, architecture).unwrap().manifest)
        };
        pushes.iter().fold(None, add).unwrap()
    }

    #[test]
    fn each_architecture_keeps_its_latest_image_in_any_order() {
        let index = push(&[("amd64", "x"), ("arm64", "a")]);
        assert_eq!(index, push(&[("amd64", "old"), ("arm64", "a"), ("amd64", "x")]));
        assert_eq!(
            serde_json::from_slice::<Value>(&index).unwrap()["manifests"].as_array().unwrap().len(),
            2
        );
    }
}
