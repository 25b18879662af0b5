//! `stead image recipes`.

use crate::{
    cli::{App, Exit, Run},
    error::{Error, Result},
    output,
};
use clap::Args;
use serde_json::json;
use stead_image::{builtin, builtin_recipe};

/// List the built-in recipes, or print one.
///
/// Build one with `stead image build NAME`. To change one, write a recipe with `extends: NAME`.
#[derive(Debug, Args)]
pub struct Recipes {
    /// The recipe to print.
    name: Option<String>,
    /// Print JSON. A single recipe is printed merged with the recipe that it extends.
    #[arg(long)]
    json: bool,
}

impl Run for Recipes {
    const IS_DESTRUCTIVE: bool = false;
    const STREAMS: bool = false;
    const NEEDS_SESSION: bool = false;

    fn run(self, app: &App) -> Result<Exit> {
        match &self.name {
            None => list(app, self.json)?,
            Some(name) => match (builtin::text(name), self.json) {
                (None, _) => {
                    return Err(Error::bad_input_hint(
                        format!("{name:?} is not a built-in recipe"),
                        "run `stead image recipes` to list them",
                    ));
                }
                (Some(_), true) => app.output.json(&builtin_recipe(name))?,
                (Some(text), false) => app.output.print(text)?,
            },
        }
        Ok(Exit::SUCCESS)
    }
}

fn list(app: &App, as_json: bool) -> Result<()> {
    let recipes: Vec<_> = builtin::names()
        .filter_map(builtin_recipe)
        .map(|r| json!({"name": r.name, "kind": r.kind, "engine": r.system.engine, "description": r.description}))
        .collect();
    if as_json {
        return app.output.json(&recipes);
    }
    let rows: Vec<Vec<String>> = recipes
        .iter()
        .map(|r| {
            ["name", "kind", "engine", "description"]
                .map(|key| r[key].as_str().unwrap_or("").to_owned())
                .into()
        })
        .collect();
    app.output.print(output::table(&["NAME", "KIND", "ENGINE", "DESCRIPTION"], &rows))
}
