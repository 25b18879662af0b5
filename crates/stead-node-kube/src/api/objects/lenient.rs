//! Reads JSON that a Go program wrote. Go omits zero values, and writes empty lists and maps as `null`.

use serde::{
    Deserializer,
    de::{
        DeserializeOwned, IntoDeserializer, Visitor,
        value::{MapDeserializer, SeqDeserializer},
    },
    forward_to_deserialize_any,
};
use serde_json::{Error, Value};

/// Reads a typed object. A field that is absent, null or of another type gets its zero value, so an unusual object
/// neither fails its list nor disappears from it. Skipping a NetworkPolicy, for example, would allow traffic.
///
/// `T` may consist of structs, lists, maps, options, strings, booleans and integers. Any other type must accept every
/// JSON value, because its failure makes the whole result the default.
pub fn decode<T: DeserializeOwned + Default>(document: &Value) -> T {
    T::deserialize(Lenient(document)).unwrap_or_default()
}

struct Lenient<'a>(&'a Value);

impl<'de> IntoDeserializer<'de, Error> for Lenient<'de> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

macro_rules! scalars {
    ($($method:ident => $visit:ident,)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            visitor.$visit(serde::Deserialize::deserialize(self.0).unwrap_or_default())
        }
    )*};
}

impl<'de> Deserializer<'de> for Lenient<'de> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.0.deserialize_any(visitor)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_str(self.0.as_str().unwrap_or_default())
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.0.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(SeqDeserializer::new(self.0.as_array().into_iter().flatten().map(Lenient)))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let entries = self.0.as_object().into_iter().flatten();
        visitor.visit_map(MapDeserializer::new(entries.map(|(key, value)| (key.as_str(), Lenient(value)))))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_map(MapDeserializer::new(self.fields(fields)))
    }

    scalars! {
        deserialize_bool => visit_bool,
        deserialize_i8 => visit_i8,
        deserialize_i16 => visit_i16,
        deserialize_i32 => visit_i32,
        deserialize_i64 => visit_i64,
        deserialize_u8 => visit_u8,
        deserialize_u16 => visit_u16,
        deserialize_u32 => visit_u32,
        deserialize_u64 => visit_u64,
    }

    forward_to_deserialize_any! {
        f32 f64 char str bytes byte_buf unit unit_struct newtype_struct tuple tuple_struct enum identifier ignored_any
    }
}

impl Lenient<'_> {
    /// Returns each named field, with `null` for an absent one.
    fn fields(self, names: &'static [&'static str]) -> impl Iterator<Item = (&'static str, Self)> {
        names.iter().map(move |name| (*name, Self(&self.0[name])))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::objects::{List, Pod};

    #[test]
    fn an_unusual_field_affects_neither_its_object_nor_the_list() {
        let text = r#"{"items": [
            {"metadata": {"name": "null", "labels": null}, "spec": {"containers": null}, "status": null},
            {"metadata": {"name": "odd", "labels": []}, "spec": {"priority": "high", "hostNetwork": 1, "volumes": {}}},
            {"metadata": {"name": "new"}, "spec": {"priority": -5, "future": 1}, "status": {"phase": "Paused"}}
        ]}"#;
        let pods = decode::<List<Pod>>(&text.parse().unwrap()).items;
        assert_eq!(Vec::from_iter(pods.iter().map(|pod| &pod.metadata.name)), ["null", "odd", "new"]);
        assert!(pods[..2].iter().all(|pod| pod.spec == Pod::default().spec));
        assert_eq!(pods[2].spec.priority, -5);
        assert_eq!(pods[2].status.phase, "Paused");
    }
}
