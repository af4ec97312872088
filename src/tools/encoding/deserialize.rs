//! Turns a [`Value`] into any deserializable type.

use serde::de::value::{MapAccessDeserializer, MapDeserializer, SeqDeserializer};
use serde::de::{Deserializer, IntoDeserializer, Visitor};

use super::value::{Error, Value};

impl IntoDeserializer<'_, Error> for Value {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for Value {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self {
            Self::Null => visitor.visit_unit(),
            Self::Some(value) => visitor.visit_some(*value),
            Self::Bool(value) => visitor.visit_bool(value),
            Self::Unsigned(value) => match value.try_into() {
                Ok(value) => visitor.visit_u64(value),
                Err(_) => visitor.visit_u128(value),
            },
            Self::Negative(value) => match value.try_into() {
                Ok(value) => visitor.visit_i64(value),
                Err(_) => visitor.visit_i128(value),
            },
            Self::Float(value) => visitor.visit_f64(value),
            Self::Text(text) => visitor.visit_string(text),
            Self::Bytes(bytes) => visitor.visit_byte_buf(bytes.into()),
            Self::Octets(octets) => {
                SeqDeserializer::new(octets.iter().copied()).deserialize_any(visitor)
            }
            Self::List(items) | Self::Set(items) => {
                SeqDeserializer::new(items.into_iter()).deserialize_any(visitor)
            }
            Self::Map(entries) | Self::Ordered(entries) => {
                MapDeserializer::new(entries.into_iter()).deserialize_any(visitor)
            }
            Self::Json(text) => {
                serde_json::Deserializer::from_reader(text.as_bytes()).deserialize_any(visitor)
            }
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self {
            Self::Null => visitor.visit_none(),
            Self::Some(value) => visitor.visit_some(*value),
            value => visitor.visit_some(value),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        match self {
            Self::Json(text) => serde_json::Deserializer::from_reader(text.as_bytes())
                .deserialize_newtype_struct(name, visitor),
            value => visitor.visit_newtype_struct(value),
        }
    }

    /// Gives two fields in the order of their declaration. If the content of an enum came before
    /// its tag, serde would buffer it, and that buffer has no 128-bit integers.
    fn deserialize_struct<V: Visitor<'de>>(
        mut self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let is_second =
            |key: &Self| matches!(key, Self::Text(key) if fields.get(1) == Some(&&**key));
        if let Self::Map(entries) | Self::Ordered(entries) = &mut self
            && entries.len() == 2
            && is_second(&entries[0].0)
        {
            entries.swap(0, 1);
        }
        self.deserialize_any(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        match self {
            Self::Text(variant) => visitor.visit_enum(variant.into_deserializer()),
            Self::Map(entry) | Self::Ordered(entry) if entry.len() == 1 => {
                let entry = MapDeserializer::new(entry.into_iter());
                visitor.visit_enum(MapAccessDeserializer::new(entry))
            }
            other => other.deserialize_any(visitor),
        }
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit
        unit_struct seq tuple tuple_struct map identifier ignored_any
    }
}
