//! API types for images and image aliases.

use super::{Config, config, nullable};
use serde::{Deserialize, Serialize};

/// An image stored on the server.
#[derive(Debug, Clone, PartialEq, Default, Deserialize)]
pub struct Image {
    /// The SHA-256 fingerprint, in hexadecimal.
    pub fingerprint: String,
    /// The aliases that point to the image.
    #[serde(default, deserialize_with = "nullable")]
    pub aliases: Vec<ImageAlias>,
    /// Descriptive properties, such as `os` and `release`.
    #[serde(default, deserialize_with = "config")]
    pub properties: Config,
    /// Size in bytes.
    #[serde(default)]
    pub size: u64,
    /// Either `container` or `virtual-machine`.
    #[serde(rename = "type", default)]
    pub kind: String,
    /// The CPU architecture.
    #[serde(default)]
    pub architecture: String,
    /// Whether untrusted clients can download the image.
    #[serde(default)]
    pub public: bool,
    /// Whether the server updates the image when its source has a newer version.
    #[serde(default)]
    pub auto_update: bool,
    /// Whether the image was cached automatically when an instance was created from it.
    #[serde(default)]
    pub cached: bool,
    /// The profiles applied to instances created from the image.
    #[serde(default, deserialize_with = "nullable")]
    pub profiles: Vec<String>,
    /// When the image expires. A date in year 1 means never.
    #[serde(default)]
    pub expires_at: String,
    /// When the image was added to this server.
    #[serde(default)]
    pub uploaded_at: String,
    /// The image's project. Old servers leave this empty.
    #[serde(default)]
    pub project: String,
}

impl Image {
    /// Returns the fields that a `PUT` can change.
    pub fn writable(&self) -> ImagePut {
        ImagePut {
            auto_update: self.auto_update,
            public: self.public,
            properties: self.properties.clone(),
            profiles: self.profiles.clone(),
            expires_at: (!self.expires_at.is_empty()).then(|| self.expires_at.clone()),
        }
    }
}

/// The fields of [`Image`] that a `PUT` can change.
#[derive(Debug, Clone, PartialEq, Default, Serialize)]
pub struct ImagePut {
    /// Whether the server updates the image when its source has a newer version.
    pub auto_update: bool,
    /// Whether untrusted clients can download the image.
    pub public: bool,
    /// Descriptive properties, such as `os` and `release`.
    pub properties: Config,
    /// The profiles applied to instances created from the image.
    pub profiles: Vec<String>,
    /// When the image expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<String>,
}

/// A name that points to an image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageAlias {
    /// The alias name.
    pub name: String,
    /// A free-form description.
    #[serde(default)]
    pub description: String,
    /// The fingerprint of the target image. Empty in [`Image::aliases`].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub target: String,
}
