//! Parses a crate's source and lists the public paths of its items, methods, fields and variants.
//!
//! A function is listed with its number of parameters. Types in signatures are not compared.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};
use syn::{ImplItem, Item, Signature, TraitItem, Type, UseTree, Visibility};

/// The items that a crate declares. Types are keyed by their bare name, because `impl` blocks do not name the module.
#[derive(Default)]
struct Declared {
    /// Public paths, each with the name that the item was declared with.
    exported: Vec<(String, String)>,
    /// Methods, fields and variants by type.
    members: BTreeMap<String, BTreeSet<String>>,
    /// Parameter counts of free functions, by path.
    functions: BTreeSet<String>,
    /// Maps the name of each type alias to the type that it refers to.
    aliases: BTreeMap<String, String>,
}

fn is_public(visibility: &Visibility) -> bool {
    matches!(visibility, Visibility::Public(_))
}

fn signature(signature: &Signature) -> String {
    let kind = if signature.asyncness.is_some() { " async" } else { "" };
    format!("{}/{}{kind}", signature.ident, signature.inputs.len())
}

fn type_name(of: &Type) -> Option<String> {
    let Type::Path(path) = of else { return None };
    Some(path.path.segments.last()?.ident.to_string())
}

impl Declared {
    /// Reads the module `path`, whose items are in `file` and whose submodules are in `directory`.
    fn read(&mut self, path: &str, is_reachable: bool, file: &Path, directory: &Path) {
        for item in syn::parse_file(&fs::read_to_string(file).unwrap()).unwrap().items {
            let (visibility, name, members) = match &item {
                Item::Mod(module) if module.content.is_none() => {
                    let inner = directory.join(module.ident.to_string());
                    let file =
                        [inner.with_extension("rs"), inner.join("mod.rs")].into_iter().find(|f| f.exists());
                    let is_reachable = is_reachable && is_public(&module.vis);
                    self.read(&format!("{path}::{}", module.ident), is_reachable, &file.unwrap(), &inner);
                    continue;
                }
                Item::Use(import) if is_reachable && is_public(&import.vis) => {
                    self.export(path, &import.tree);
                    continue;
                }
                Item::Fn(function) if is_reachable && is_public(&function.vis) => {
                    self.functions.insert(format!("{path}::{}", signature(&function.sig)));
                    (&function.vis, &function.sig.ident, Vec::new())
                }
                Item::Impl(block) if block.trait_.is_none() => {
                    let members = block.items.iter().filter_map(|member| match member {
                        ImplItem::Fn(method) if is_public(&method.vis) => Some(signature(&method.sig)),
                        ImplItem::Const(constant) if is_public(&constant.vis) => {
                            Some(constant.ident.to_string())
                        }
                        _ => None,
                    });
                    self.members
                        .entry(type_name(&block.self_ty).unwrap_or_default())
                        .or_default()
                        .extend(members);
                    continue;
                }
                Item::Struct(of) => {
                    let fields = of.fields.iter().filter(|field| is_public(&field.vis));
                    (
                        &of.vis,
                        &of.ident,
                        fields.filter_map(|field| Some(field.ident.as_ref()?.to_string())).collect(),
                    )
                }
                Item::Enum(of) => {
                    (&of.vis, &of.ident, of.variants.iter().map(|v| v.ident.to_string()).collect())
                }
                Item::Trait(of) => {
                    let method = |item: &TraitItem| match item {
                        TraitItem::Fn(method) => Some(signature(&method.sig)),
                        _ => None,
                    };
                    (&of.vis, &of.ident, of.items.iter().filter_map(method).collect())
                }
                Item::Type(alias) => {
                    self.aliases.extend(type_name(&alias.ty).map(|target| (alias.ident.to_string(), target)));
                    (&alias.vis, &alias.ident, Vec::new())
                }
                Item::Const(constant) => (&constant.vis, &constant.ident, Vec::new()),
                _ => continue,
            };
            if is_public(visibility) {
                self.members.entry(name.to_string()).or_default().extend(members);
                self.exported.extend(is_reachable.then(|| (format!("{path}::{name}"), name.to_string())));
            }
        }
    }

    fn export(&mut self, path: &str, tree: &UseTree) {
        match tree {
            UseTree::Path(inner) => self.export(path, &inner.tree),
            UseTree::Group(group) => group.items.iter().for_each(|tree| self.export(path, tree)),
            UseTree::Name(one) => {
                self.exported.push((format!("{path}::{}", one.ident), one.ident.to_string()))
            }
            UseTree::Rename(one) => {
                self.exported.push((format!("{path}::{}", one.rename), one.ident.to_string()))
            }
            UseTree::Glob(_) => panic!("{path}: list the re-exported items, so that they can be compared"),
        }
    }
}

/// The public items of the crate in `directory`.
pub fn of(name: &str, directory: &Path) -> BTreeSet<String> {
    let source = directory.join("src");
    let mut declared = Declared::default();
    declared.read(&name.replace('-', "_"), true, &source.join("lib.rs"), &source);
    let mut all = declared.functions.clone();
    for (path, declared_as) in &declared.exported {
        all.insert(path.clone());
        // Members are listed under the type's bare name, so that a re-export does not repeat them.
        let exported_as = path.rsplit("::").next().unwrap();
        let target = declared.aliases.get(declared_as).unwrap_or(declared_as);
        let members = declared.members.get(target).into_iter().flatten();
        all.extend(members.map(|member| format!("{name}: {exported_as}::{member}")));
    }
    all
}
