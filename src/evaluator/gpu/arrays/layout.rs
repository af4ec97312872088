//! Checks arrays against a variable's type, and copies them to and from WGSL's padded layout.

use bytes::Bytes;

use super::{Array, Value, count, for_each_offset, show};
use crate::error::Refusal;
use crate::evaluator::gpu::interface::{Field, Scalar, Variable};
use crate::limits::MAX_PAYLOAD;
use crate::reply::Payload;

impl Variable {
    /// The error for the argument `name`, which belongs to this variable.
    pub(crate) fn refuse(&self, name: &str, why: &str) -> Refusal {
        let why = format!("{why} (`{}` is in line {} of the shader)", self.name, self.line);
        Refusal::Binding { name: name.to_owned(), why }
    }

    /// The buffer with these values, which are given by their paths, and its element shape.
    pub(crate) fn pack(&self, values: &[(&str, &Value)]) -> Result<(Payload, Vec<usize>), Refusal> {
        if let [(path, Value::Raw(buffer))] = values
            && *path == self.name
        {
            return Ok((buffer.clone(), self.elements_of_raw(buffer)?));
        }
        let is_known = |path: &str| self.fields.iter().any(|field| field.path == path);
        if let Some((path, _)) = values.iter().find(|(path, _)| !is_known(path)) {
            let all: Vec<_> = self.fields.iter().map(|field| field.path.as_str()).collect();
            return Err(self.refuse(path, &format!("the shader takes `{}`", all.join("`, `"))));
        }
        let mut elements: Option<Vec<usize>> = None;
        let mut columns = Vec::new();
        for field in &self.fields {
            let refuse = |why: String| self.refuse(&field.path, &why);
            let Some((_, Value::Array(array))) = values.iter().find(|it| it.0 == field.path) else {
                return Err(refuse("this member needs a number or an array".to_owned()));
            };
            columns.push(field.scalar.numbers_of(array).map_err(refuse)?);
            let own = field.elements(&array.shape).map_err(refuse)?;
            if !self.has_elements_in(field) {
                continue;
            }
            if let Some(others) = elements.as_ref().filter(|others| **others != own) {
                let why = format!("it has {} elements, other members {}", show(&own), show(others));
                return Err(refuse(why));
            }
            elements = Some(own);
        }
        let elements = elements.unwrap_or_default();
        let len = self.buffer_len(&elements)?;
        // Without padding, there is nothing to copy.
        if let [only] = &columns[..]
            && only.len() == len
        {
            return Ok((only.clone().into(), elements));
        }
        let mut buffer = vec![0; len];
        for (field, column) in self.fields.iter().zip(columns) {
            let mut numbers = column.chunks(field.scalar.bytes());
            for_each_offset(&field.strides(&elements), field.offset, &mut |offset| {
                let number = numbers.next().expect("the shape was checked");
                buffer[offset..][..number.len()].copy_from_slice(number);
            });
        }
        Ok((Bytes::from(buffer).into(), elements))
    }

    /// The array of each field, with its path.
    pub(super) fn unpack(
        &self,
        buffer: &Bytes,
        elements: &[usize],
    ) -> Result<Vec<(String, Array)>, Refusal> {
        if buffer.len() < self.buffer_len(elements)? {
            return Err(self.refuse(&self.name, "the answer has too few bytes for it"));
        }
        let array = |field: &Field| {
            let strides = field.strides(elements);
            let mut shape: Vec<_> = strides.iter().map(|(len, _)| *len).collect();
            if self.has_elements_in(field) {
                shape = [elements, shape.get(1..).unwrap_or_default()].concat();
            }
            let width = field.scalar.bytes();
            let mut data = buffer.clone();
            if count(&shape) * width != buffer.len() {
                let mut dense = Vec::with_capacity(count(&shape) * width);
                for_each_offset(&strides, field.offset, &mut |offset| {
                    dense.extend_from_slice(&buffer[offset..][..width]);
                });
                data = dense.into();
            }
            (field.path.clone(), Array { dtype: field.scalar.dtype().to_owned(), shape, data })
        };
        Ok(self.fields.iter().map(array).collect())
    }

    /// The bytes of a buffer with these elements. Fails if the variable cannot have them.
    pub(crate) fn buffer_len(&self, elements: &[usize]) -> Result<usize, Refusal> {
        let refuse = |why: &str| Err(self.refuse(&self.name, why));
        let found = count(elements);
        let len = if let Some((start, stride)) = self.runtime_array() {
            if found == 0 {
                return refuse("it is empty, and WGSL has no empty arrays");
            }
            found.saturating_mul(stride).saturating_add(start)
        } else {
            let fixed = count(&self.fixed_elements());
            if found != fixed {
                return refuse(&format!("it has {found} elements, the shader's type {fixed}"));
            }
            self.bytes
        };
        if len as u64 > MAX_PAYLOAD {
            return refuse(&format!("it has more than {MAX_PAYLOAD} bytes"));
        }
        let padded = len.max(self.bytes).next_multiple_of(4);
        // `arrayLength` would count the padding, as for an odd number of `f16`.
        if let Some((start, stride)) = self.runtime_array()
            && self.is_measured
            && padded - len >= stride
        {
            let seen = (padded - start) / stride;
            return refuse(&format!(
                "it has {found} elements, but `arrayLength` would give {seen}, since buffers are \
                 padded: pad the array, or pass its length in a uniform"
            ));
        }
        // A buffer is at least as large as its type, and the shader takes that for elements.
        if let Some((start, stride)) = self.runtime_array()
            && padded - len.next_multiple_of(4) >= stride
        {
            let least = (padded - start) / stride;
            return refuse(&format!(
                "it has {found} elements, but its alignment makes at least {least}: pad the array"
            ));
        }
        Ok(padded)
    }

    /// The element shape of a buffer of `len` bytes.
    pub(crate) fn elements_in(&self, len: u64) -> Result<Vec<usize>, Refusal> {
        let len = usize::try_from(len).unwrap_or(usize::MAX);
        let why = match self.runtime_array() {
            _ if len < self.bytes => format!("the shader's type at least {}", self.bytes),
            None => return Ok(self.fixed_elements()),
            Some((start, stride)) if (len - start).is_multiple_of(stride) => {
                return Ok(vec![(len - start) / stride]);
            }
            Some((_, stride)) => format!("and ends within an element of {stride} bytes"),
        };
        Err(self.refuse(&self.name, &format!("it has {len} bytes, {why}")))
    }

    fn elements_of_raw(&self, buffer: &Payload) -> Result<Vec<usize>, Refusal> {
        let surplus = buffer.bytes().and_then(|it| it.get(self.bytes..)).unwrap_or_default();
        if self.tail.is_none() && surplus.iter().any(|byte| *byte != 0) {
            let why = format!("it has {} bytes, the shader's type {}", buffer.len(), self.bytes);
            return Err(self.refuse(&self.name, &why));
        }
        // The device pads an input to whole words.
        let padded = buffer.len().next_multiple_of(4);
        self.elements_in(buffer.len()).or_else(|why| self.elements_in(padded).map_err(|_| why))
    }

    /// Whether it is a structure of several members and a fixed size, so that no array is its own.
    pub(super) fn lacks_elements(&self) -> bool {
        !self.fields.iter().any(|field| self.has_elements_in(field))
    }

    pub(super) fn elements_of_output(&self, shape: &[usize]) -> Result<Vec<usize>, Refusal> {
        match &self.fields[..] {
            [field] if field.path == self.name => {
                field.elements(shape).map_err(|why| self.refuse(&self.name, &why))
            }
            _ => Ok(shape.to_vec()),
        }
    }

    /// Checks a buffer that was written as a list of 32-bit numbers of one type, padding included.
    /// With `is_lenient`, what version 0.1 ran and may be meant is no error, but returns a warning.
    pub(crate) fn check_list(
        &self,
        name: &str,
        given: Scalar,
        list: &[u8],
        is_lenient: bool,
    ) -> Result<Option<String>, Refusal> {
        let is_cut = self.tail.is_some() && self.elements_in(list.len() as u64).is_err();
        let mut warning =
            is_cut.then(|| format!("the list for `{}` ends within an element", self.name));
        let has_given = self.fields.iter().any(|field| field.scalar == given);
        for (index, word) in list.as_chunks().0.iter().enumerate() {
            let word = u32::from_le_bytes(*word);
            // Zero has the same bits in every type, and what lies beyond the variable is not read.
            if word == 0 || (self.tail.is_none() && index * 4 >= self.bytes) {
                continue;
            }
            let refuse = |why: &str| Err(self.refuse(name, &format!("number {} {why}", index + 1)));
            let Some(field) = self.fields.iter().find(|field| field.is_at(index * 4)) else {
                let why = "falls into padding, such as that after a `vec3`: put a 0 there";
                if is_cut || !is_lenient {
                    return refuse(why);
                }
                warning = Some(format!("number {} for `{}` {why}", index + 1, self.name));
                continue;
            };
            let fits = match (given, field.scalar) {
                (Scalar::U32, Scalar::I32) | (Scalar::I32, Scalar::U32) => {
                    word >> 31 == 0 || (is_lenient && has_given)
                }
                // A list has one type, so the floats of a mixed structure are given by their bits.
                (Scalar::U32 | Scalar::I32, Scalar::F32) => {
                    let float = f32::from_bits(word);
                    warning =
                        Some(format!("`{}` is {float:e}, by the bits of an integer", field.path));
                    let is_mixed = self.fields.iter().any(|it| it.scalar != Scalar::F32);
                    is_lenient && is_mixed && !float.is_subnormal() && !float.is_nan()
                }
                (given, wanted) => given == wanted,
            };
            if !fits {
                return refuse(&format!("is {given}, but `{}` is {}", field.path, field.scalar));
            }
        }
        Ok(warning)
    }

    /// Whether the element shape stands for the outermost axis of this field.
    fn has_elements_in(&self, field: &Field) -> bool {
        match self.tail {
            Some(start) => field.offset >= start,
            None => self.is_array || self.fields.len() == 1,
        }
    }

    /// The offset and the stride of the runtime-sized array, which holds the last field.
    fn runtime_array(&self) -> Option<(usize, usize)> {
        Some((self.tail?, self.fields.last()?.axes.first()?.stride))
    }

    fn fixed_elements(&self) -> Vec<usize> {
        let field = self.fields.first().filter(|field| self.has_elements_in(field));
        field.and_then(|field| field.axes.first()?.len).into_iter().collect()
    }
}

impl Field {
    /// The part of an array's shape that stands for the outermost axis.
    fn elements(&self, shape: &[usize]) -> Result<Vec<usize>, String> {
        let inner: Vec<_> = self.axes.iter().skip(1).filter_map(|axis| axis.len).collect();
        let outer = self.axes.first().map_or(Some(1), |axis| axis.len);
        // A flat list for `array<vec3f>` may be meant with or without the padding.
        let may_be_flat = outer.is_some() || !inner.contains(&3);
        let elements = match shape {
            [len] if may_be_flat && len.is_multiple_of(count(&inner)) => {
                Some(vec![len / count(&inner)])
            }
            _ => shape.strip_suffix(&inner[..]).map(<[_]>::to_vec),
        };
        match elements {
            Some(elements) if outer.is_none_or(|len| len == count(&elements)) => Ok(elements),
            _ if self.axes.is_empty() => {
                Err(format!("it has the shape {}, and the shader takes one number", show(shape)))
            }
            _ => {
                let outer = outer.map_or_else(|| "...".to_owned(), |len| len.to_string());
                let wanted: Vec<_> =
                    [outer].into_iter().chain(inner.iter().map(usize::to_string)).collect();
                let wanted = wanted.join(", ");
                Err(format!("it has the shape {}, and the shader takes ({wanted})", show(shape)))
            }
        }
    }

    fn strides(&self, elements: &[usize]) -> Vec<(usize, usize)> {
        self.axes.iter().map(|axis| (axis.len.unwrap_or(count(elements)), axis.stride)).collect()
    }

    /// Whether one of its numbers begins at this byte.
    fn is_at(&self, offset: usize) -> bool {
        let Some(mut rest) = offset.checked_sub(self.offset) else { return false };
        for axis in &self.axes {
            if axis.len.is_some_and(|len| rest / axis.stride >= len) {
                return false;
            }
            rest %= axis.stride;
        }
        rest == 0
    }
}

impl Scalar {
    /// Its name in numpy.
    pub(crate) fn dtype(self) -> &'static str {
        match self {
            Self::U32 => "uint32",
            Self::I32 => "int32",
            Self::F32 => "float32",
            Self::F16 => "float16",
        }
    }

    fn bytes(self) -> usize {
        if self == Self::F16 { 2 } else { 4 }
    }

    /// The numbers of an array in this type. Only literals are converted.
    fn numbers_of(self, Array { dtype, shape, data }: &Array) -> Result<Bytes, String> {
        let is_literal = dtype == "number";
        if !is_literal && dtype != self.dtype() {
            let wanted = self.dtype();
            return Err(format!(
                "it is {dtype}, and the shader takes {self}: convert it to {wanted}"
            ));
        }
        let width = if is_literal { size_of::<f64>() } else { self.bytes() };
        if count(shape).saturating_mul(width) != data.len() {
            let found = data.len() / width;
            return Err(format!("its {found} numbers do not make the shape {}", show(shape)));
        }
        if !is_literal {
            return Ok(data.clone());
        }
        let mut numbers = Vec::new();
        for number in data.as_chunks().0.iter().copied().map(f64::from_le_bytes) {
            let bits = self.bits_of(number).ok_or_else(|| format!("{number:?} is no {self}"))?;
            numbers.extend_from_slice(&bits.to_le_bytes()[..self.bytes()]);
        }
        Ok(numbers.into())
    }

    /// Floats are rounded. `None` if the number is out of range, or a fraction for an integer.
    #[expect(clippy::cast_possible_truncation, reason = "each result is checked")]
    fn bits_of(self, number: f64) -> Option<u32> {
        let whole = (number.fract() == 0.0).then_some(number as i64);
        let (bits, is_finite) = match self {
            Self::U32 => return u32::try_from(whole?).ok(),
            Self::I32 => return i32::try_from(whole?).ok().map(i32::cast_unsigned),
            Self::F32 => ((number as f32).to_bits(), (number as f32).is_finite()),
            Self::F16 => {
                // `from_f64` rounds twice, so give it a multiple of the distance between halves.
                let power = f64::from_bits(number.to_bits() & f64::INFINITY.to_bits());
                let step = power.clamp(half::f16::MIN_POSITIVE.to_f64(), 32_768.0) / 1024.0;
                let half = half::f16::from_f64((number / step).round_ties_even() * step);
                (half.to_bits().into(), half.is_finite())
            }
        };
        (is_finite == number.is_finite()).then_some(bits)
    }
}
