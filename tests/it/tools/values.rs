//! Arguments and results arrive as they were, and equal ones are one question.

use std::any::type_name_of_val;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt::Debug;
use std::future::{Ready, ready};

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::*;

fn same<T>(_: Call, value: T) -> Ready<Result<T, ToolError>> {
    ready(Ok(value))
}

fn echo<T: Serialize + DeserializeOwned + Send + 'static>(node: &Node) -> Tool<T, T, ToolError> {
    node.tool("echo", 1, same::<T>).observed()
}

/// Passes different values through a tool. `Debug` tells all floats but NaNs apart.
async fn assert_exact<T>(values: impl IntoIterator<Item = T>)
where
    T: Serialize + DeserializeOwned + Debug + Send + 'static,
{
    let tool = echo(&Node::builder().start().expect("a node in memory"));
    for value in values {
        for origin in [Origin::Computed, Origin::Ram] {
            let called = tool.call(&value).await.expect("an answer");
            assert_eq!(format!("{:?}", called.value), format!("{value:?}"));
            assert_eq!(called.origin, origin, "{value:?}");
        }
    }
}

#[tokio::test]
async fn floats_keep_every_digit() {
    let bits = |n: u64| n.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let finite = (0..1000).map(|n| f64::from_bits(bits(n))).filter(|float| float.is_finite());
    assert_exact([finite.collect::<Vec<_>>()]).await;
    let finite = (0..1000_u32).map(|n| f32::from_bits(n.wrapping_mul(0x9e37_79b9)));
    assert_exact([finite.filter(|float| float.is_finite()).collect::<Vec<_>>()]).await;
}

#[tokio::test]
async fn values_that_json_lacks_stay_apart() {
    let floats = [0.0, -0.0, f64::INFINITY, f64::NEG_INFINITY, f64::NAN];
    assert_exact(floats.map(Some).into_iter().chain([None])).await;
    assert_exact([f32::INFINITY]).await;
    assert_exact([None, Some(None), Some(Some(None)), Some(Some(Some(())))]).await;
    assert_exact([(i128::MIN, u128::MAX), (-(1 << 64), 1 << 64), (-1, 0)]).await;
    assert_exact([BTreeMap::from([((1, 2), 'a'), ((0, -300), 'b')])]).await;
    assert_exact([BTreeMap::from([(None, 1), (Some(true), 2)])]).await;
}

#[derive(Debug, Clone, Serialize, Deserialize)]
enum Shape {
    Unit,
    Newtype(Box<Shape>),
    Tuple(i8, String),
    Struct { by_number: BTreeMap<i32, bool>, loose: Loose, json: serde_json::Value },
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(untagged)]
enum Loose {
    Numbers(Vec<u8>),
    Text { text: Option<String> },
}

#[tokio::test]
async fn all_shapes_of_serde_survive_both_encodings() {
    let fields = |loose| Shape::Struct {
        by_number: BTreeMap::from([(-1, true), (10, false), (9, true)]),
        loose,
        json: serde_json::json!({"a": [1, -2, 0.1, null, "\n"]}),
    };
    let shapes = vec![
        Shape::Newtype(Box::new(Shape::Unit)),
        Shape::Tuple(-128, "é\"".to_owned()),
        fields(Loose::Numbers(vec![0, 255])),
        fields(Loose::Text { text: None }),
    ];
    assert_exact([(1.0, shapes.clone()), (f64::INFINITY, shapes)]).await;
    let nested = |depth| (0..depth).fold(Shape::Unit, |inner, _| Shape::Newtype(Box::new(inner)));
    assert_exact([126, 127, 128, 200].map(nested)).await;
    let tool = echo(&Node::builder().start().expect("a node in memory"));
    let refused = tool.call(&nested(600)).await.expect_err("too deep");
    assert!(refused.to_string().contains("nested"), "{refused}");
}

#[tokio::test]
async fn keys_that_are_numbers_survive_where_serde_buffers_a_map() {
    #[derive(Debug, Serialize, Deserialize)]
    #[serde(tag = "type")]
    enum Tagged {
        Lines { by_number: BTreeMap<u32, bool> },
    }
    #[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Id {
        Number(u32),
        Text(String),
    }
    assert_exact([Tagged::Lines { by_number: [(7, true)].into() }]).await;
    assert_exact([Id::Number(1), Id::Text("1".into())].map(|id| BTreeMap::from([(id, 0)]))).await;
}

#[tokio::test]
async fn a_set_that_keeps_its_order_is_not_sorted() {
    #[derive(Debug, Deserialize)]
    struct LinkedHashSet(Vec<u16>);
    impl<'a> IntoIterator for &'a LinkedHashSet {
        type Item = &'a u16;
        type IntoIter = std::slice::Iter<'a, u16>;
        fn into_iter(self) -> Self::IntoIter {
            self.0.iter()
        }
    }
    impl Serialize for LinkedHashSet {
        fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            serializer.collect_seq(self)
        }
    }
    assert_exact([vec![2, 1], vec![1, 2]].map(LinkedHashSet)).await;
}

#[tokio::test]
async fn equal_sets_and_maps_are_one_question() {
    let tool = echo(&Node::builder().start().expect("a node in memory"));
    for round in 0..5 {
        let set: HashSet<u8> = (0..50).collect();
        let map: HashMap<_, HashSet<_>> =
            (0..50).map(|n| (n, (0..n).map(|n| n.to_string()).collect())).collect();
        let called = tool.call(&(set.clone(), map.clone())).await.expect("an answer");
        assert_eq!((called.value, called.origin == Origin::Computed), ((set, map), round == 0));
    }
}

#[tokio::test]
async fn bytes_stay_bytes() {
    let node = Node::builder().start().expect("a node in memory");
    let bytes: Vec<u8> = (0..=255).cycle().take(100_000).collect();
    let value = (bytes.clone(), Bytes::from(bytes));
    let called = echo(&node).call(&value).await.expect("an answer");
    assert!(called.value == value, "the value has changed");
    let stored = node.get(called.id.expect("recorded")).await.expect("held").reply.stdout;
    assert!(stored.expect("the result").blob_ref().len < 200_100);
}

#[tokio::test]
async fn answers_and_ids_of_the_release_are_found() {
    async fn assert_found<T>(value: T)
    where
        T: Serialize + DeserializeOwned + Debug + PartialEq + Send + 'static,
    {
        let node = Node::builder().start().expect("a node in memory");
        let json = serde_json::to_value(&value).expect("it has JSON").to_string();
        let released = ("echo", type_name_of_val(&same::<T>));
        let id = record_as_released(&node, released, &json, &json).await;
        let called = echo(&node).call(&value).await.expect("an answer");
        assert_eq!((called.id, called.origin, called.value), (Some(id), Origin::Ram, value));
    }
    assert_found((1e16, 1e-7, 0.5_f32, u64::MAX, i64::MIN, 'é', "\u{1}\"".to_owned())).await;
    assert_found(BTreeMap::from([(9, true), (10, false)])).await;
    assert_found((vec![7_u8; 3], vec![200_u8; 5000], Bytes::from("bytes"))).await;
    assert_found((0..50).collect::<HashSet<u32>>()).await;
    assert_found(Duration::from_millis(1500)).await;
}

#[tokio::test]
async fn cbor_is_standard_and_out_of_the_sight_of_the_release() {
    let node = Node::builder().start().expect("a node in memory");
    let tool = node.tool("binary", 1, same).identity("x").observed();
    let value = (-500, f64::INFINITY, BTreeMap::from([("a".to_owned(), Bytes::from("b"))]));
    let id = tool.call(&value).await.expect("an answer").id.expect("recorded");
    let stored = node.get(id).await.expect("held").reply.stdout.expect("the result");
    let expected = b"\xd9\xd9\xf7\x83\x39\x01\xf3\xfb\x7f\xf0\0\0\0\0\0\0\xa1\x61a\x41b";
    assert_eq!(stored.bytes().expect("inline")[..], expected[..]);
    let roots = node.explain(id).await.expect("a record").trace.expect("a trace").roots;
    assert!(roots.iter().any(|root| root.name == "=encoding"), "{roots:?}");
}

#[tokio::test]
async fn a_tagged_enum_keeps_its_large_integers() {
    #[derive(Debug, Serialize, Deserialize)]
    #[serde(tag = "type", content = "content")]
    enum Amount {
        Plain(u128),
        Signed { value: i128 },
    }
    assert_exact([Amount::Plain(1), Amount::Plain(u128::MAX), Amount::Signed { value: i128::MIN }])
        .await;
}
