//! What operators do meanwhile: members leave and come back as new ones, get another weight, and N changes. Whatever is
//! refused (another change is on its way, a node is not ready) stays staged, and is committed once all is repaired.

use std::time::Duration;

use super::cluster::Cluster;
use super::wire::Value;

/// How long a node may take to say whether it can.
const TIMEOUT: Duration = Duration::from_secs(3);

impl Cluster {
    /// Has one node begin a change of layout; whether it is on its way or staged.
    pub fn order(&self, by: usize, change: &str) -> bool {
        let Ok(mut wire) = self.nodes[by].wire(TIMEOUT) else {
            return false;
        };
        let words: Vec<&str> = change.split(' ').collect();
        match wire.try_call(&words) {
            // What is refused for another change's sake is staged all the same.
            Ok(told) => !told.is_error() || self.is_staged(by),
            // It may have begun.
            Err(_) => true,
        }
    }

    /// N of the layout in force.
    pub fn replicas(&self) -> Result<usize, String> {
        Ok(self.layout(0)?.field("replicas").int() as usize)
    }

    fn is_staged(&self, at: usize) -> bool {
        self.layout(at)
            .is_ok_and(|layout| !layout.field("staged").items().is_empty())
    }

    fn layout(&self, at: usize) -> Result<Value, String> {
        let told = self.nodes[at]
            .wire(TIMEOUT)
            .and_then(|mut wire| wire.try_call(&["DYNAMO.LAYOUT"]));
        match told {
            Ok(layout @ Value::Many(_)) => Ok(layout),
            other => Err(format!(
                "{} says of layouts: {other:?}",
                self.nodes[at].name
            )),
        }
    }

    /// Whether no layout is on its way, nothing is staged and all nodes own something, as far as each knows. What is staged
    /// begins.
    pub fn layouts_rest(&self) -> Result<(), String> {
        for at in 0..self.len() {
            let layout = self.layout(at)?;
            if *layout.field("change") != Value::Nil {
                return Err(format!(
                    "a layout is on its way: {:?}",
                    layout.field("change")
                ));
            }
            let staged = layout.field("staged").items();
            if !staged.is_empty() {
                self.order(at, "DYNAMO.LAYOUT COMMIT");
                return Err(format!("staged at {}: {staged:?}", self.nodes[at].name));
            }
            let owners = layout
                .field("nodes")
                .items()
                .iter()
                .filter(|node| node.field("owned").int() > 0)
                .count();
            if owners < self.len() {
                return Err(format!(
                    "{} knows of {owners} nodes that own something",
                    self.nodes[at].name
                ));
            }
        }
        Ok(())
    }
}
