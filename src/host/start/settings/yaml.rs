//! Loads YAML in which a map may repeat a key. As in etcd, the last value counts.
//!
//! The library refuses such a map. So each key gets a unique suffix, which [`entries`] removes.

use yaml_rust2::parser::{Event, MarkedEventReceiver, Parser};
use yaml_rust2::scanner::{Marker, TScalarStyle};
use yaml_rust2::{Yaml, YamlLoader};

enum Collection {
    List,
    Map { expects_key: bool },
}

#[derive(Default)]
struct UniqueKeys {
    loader: YamlLoader,
    open: Vec<Collection>,
    /// The line of a key that is no text.
    invalid_line: Option<usize>,
}

impl MarkedEventReceiver for UniqueKeys {
    fn on_event(&mut self, mut event: Event, mark: Marker) {
        if matches!(event, Event::MappingEnd | Event::SequenceEnd) {
            self.open.pop();
        } else if let Some(Collection::Map { expects_key }) = self.open.last_mut()
            && std::mem::replace(expects_key, !*expects_key)
        {
            if let Event::Scalar(key, ..) = &event {
                event = Event::Scalar(format!("{key} {}", mark.index()), TScalarStyle::DoubleQuoted, 0, None);
            } else {
                self.invalid_line = Some(mark.line());
            }
        }
        match event {
            Event::MappingStart(..) => self.open.push(Collection::Map { expects_key: true }),
            Event::SequenceStart(..) => self.open.push(Collection::List),
            _ => {}
        }
        self.loader.on_event(event, mark);
    }
}

/// The documents of a text.
pub fn load(text: &str) -> Result<Vec<Yaml>, String> {
    let mut receiver = UniqueKeys::default();
    Parser::new_from_str(text).load(&mut receiver, true).map_err(|error| error.to_string())?;
    match receiver.invalid_line {
        Some(line) => Err(format!("line {line} must have the form `name: value`")),
        None => Ok(receiver.loader.documents().to_vec()),
    }
}

/// The entries of a loaded map. `what` names it in an error.
pub fn entries<'a>(map: &'a Yaml, what: &str) -> Result<Vec<(&'a str, &'a Yaml)>, String> {
    if !matches!(map, Yaml::Null | Yaml::BadValue | Yaml::Hash(_)) {
        return Err(format!("{what} must consist of lines `name: value`"));
    }
    let mut all: Vec<(&str, &Yaml)> = Vec::new();
    for (key, value) in map.as_hash().into_iter().flatten() {
        let (key, _suffix) = key.as_str().and_then(|it| it.rsplit_once(' ')).unwrap_or_default();
        all.retain(|(earlier, _)| *earlier != key);
        all.push((key, value));
    }
    // A merge key adds the entries of other maps. An own entry wins, and then that of the first map.
    let Some((_, maps)) = all.extract_if(.., |(key, _)| *key == "<<").next() else { return Ok(all) };
    for map in maps.as_vec().map_or(std::slice::from_ref(maps), Vec::as_slice) {
        let mut merged = entries(map, what)?;
        merged.retain(|(key, _)| all.iter().all(|(other, _)| other != key));
        all.extend(merged);
    }
    Ok(all)
}

/// A whole number in a form such as `8.589934592e+09` or `8_000_000_000`.
pub fn whole_number(value: &Yaml) -> Option<Yaml> {
    let (Yaml::Real(text) | Yaml::String(text)) = value else { return None };
    let number: f64 = text.replace('_', "").parse().ok()?;
    (number.fract() == 0.0 && number.abs() < 1e18).then_some(Yaml::Integer(number as i64))
}
