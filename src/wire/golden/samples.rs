//! Makes a sample of every enum variant that a type can contain, at any depth.
//!
//! The samples come from the type's own `Deserialize`, so a new variant or field cannot be left
//! out. Numbers and texts derive from the names of their fields, so two fields that change places
//! change the bytes. Options are `Some`, and lists and maps have one item.

use std::any::type_name;
use std::collections::{BTreeSet, VecDeque};

use serde::de::value::Error;
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error as _, IntoDeserializer,
    MapAccess, SeqAccess, VariantAccess, Visitor,
};

/// Values of `T`, each with the name of the variant or flag that it is there for. In the first
/// value, named `root`, every enum has its first variant and every flag is `false`.
pub(crate) fn samples<T: DeserializeOwned>(root: &str) -> Vec<(String, T)> {
    samples_without(root, &[])
}

/// As [`samples`], as if the variants with these names did not exist.
pub(crate) fn samples_without<T: DeserializeOwned>(
    root: &str,
    left_out: &[&str],
) -> Vec<(String, T)> {
    let mut search = Search::default();
    search.pending.push_back((root.to_owned(), Vec::new()));
    let mut found = Vec::new();
    while let Some((name, choices)) = search.pending.pop_front() {
        if left_out.contains(&name.as_str()) {
            continue;
        }
        (search.choices, search.made) = (choices, 0);
        let value = T::deserialize(Sample { search: &mut search, place: root.to_owned() });
        let value = value.unwrap_or_else(|error| panic!("no sample for {name}: {error}"));
        found.push((name, value));
    }
    found
}

/// A breadth-first search over the choices that make a value.
#[derive(Default)]
struct Search {
    /// The choices of the current value. Those beyond the end are 0.
    choices: Vec<u32>,
    /// How many of them were used.
    made: usize,
    /// The enums and flags whose alternatives have been queued.
    seen: BTreeSet<String>,
    pending: VecDeque<(String, Vec<u32>)>,
}

impl Search {
    /// Picks an alternative. The first time that `key` is met, queues a value for each other one.
    fn choose(&mut self, key: &str, name: &str, alternatives: &[&str]) -> u32 {
        if self.made == self.choices.len() {
            self.choices.push(0);
        }
        if self.seen.insert(key.to_owned()) {
            for (index, alternative) in (0..).zip(alternatives).skip(1) {
                let choices = [&self.choices[..self.made], &[index]].concat();
                self.pending.push_back((format!("{name}::{alternative}"), choices));
            }
        }
        self.made += 1;
        self.choices[self.made - 1]
    }
}

/// A deserializer that makes up what it is asked for.
struct Sample<'a> {
    search: &'a mut Search,
    /// The type and field that the value is for.
    place: String,
}

impl<'a> Sample<'a> {
    fn byte(&self) -> u8 {
        blake3::hash(self.place.as_bytes()).as_bytes()[0]
    }

    fn items(self, count: usize) -> Items<'a> {
        Items { places: vec![self.place; count].into_iter(), search: self.search }
    }

    fn fields(self, names: impl Iterator<Item = impl ToString>) -> Items<'a> {
        let places = names.map(|name| format!("{}.{}", self.place, name.to_string()));
        Items { places: places.collect::<Vec<_>>().into_iter(), search: self.search }
    }
}

/// Numbers are above 255, so that their encoding differs from that of a byte.
macro_rules! numbers {
    ($($method:ident $visit:ident),*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            visitor.$visit((256 + u16::from(self.byte())).into())
        }
    )*};
}

type Names = &'static [&'static str];

impl<'de> Deserializer<'de> for Sample<'_> {
    type Error = Error;

    numbers!(
        deserialize_u16 visit_u16, deserialize_u32 visit_u32, deserialize_u64 visit_u64,
        deserialize_i32 visit_i32, deserialize_i64 visit_i64,
        deserialize_f32 visit_f32, deserialize_f64 visit_f64
    );
    serde::forward_to_deserialize_any!(i8 i16 char unit_struct tuple_struct identifier ignored_any);

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::custom(format!("the type of {} is not supported", self.place)))
    }

    fn deserialize_u8<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u8(self.byte())
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bool(self.search.choose(&self.place, &self.place, &["false", "true"]) == 1)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_string(format!("t{}", self.byte()))
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_byte_buf(vec![self.byte(); 3])
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(Sample { place: format!("{}.{name}", self.place), ..self })
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(self.items(1))
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(self.items(len))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_map(self.fields(["key", "value"].iter()))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: Names,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_seq(self.fields(fields.iter()))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: Names,
        visitor: V,
    ) -> Result<V::Value, Error> {
        // The full name tells apart enums of one name, such as two kinds of `Result`.
        let index = self.search.choose(type_name::<V::Value>(), name, variants);
        let place = format!("{name}::{}", variants[index as usize]);
        visitor.visit_enum(Variant { index, content: Sample { place, ..self } })
    }
}

/// The items of a list, tuple, struct or map.
struct Items<'a> {
    search: &'a mut Search,
    places: std::vec::IntoIter<String>,
}

impl<'de> SeqAccess<'de> for Items<'_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        let Some(place) = self.places.next() else { return Ok(None) };
        seed.deserialize(Sample { search: self.search, place }).map(Some)
    }
}

impl<'de> MapAccess<'de> for Items<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        Ok(self.next_element_seed(seed)?.expect("a value follows its key"))
    }
}

/// The chosen variant of an enum.
struct Variant<'a> {
    index: u32,
    content: Sample<'a>,
}

impl<'de, 'a> EnumAccess<'de> for Variant<'a> {
    type Error = Error;
    type Variant = Sample<'a>;

    fn variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<(S::Value, Sample<'a>), Error> {
        let index = IntoDeserializer::<Error>::into_deserializer(self.index);
        Ok((seed.deserialize(index)?, self.content))
    }
}

impl<'de> VariantAccess<'de> for Sample<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(self.fields(0..len))
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: Names, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(self.fields(fields.iter()))
    }
}
