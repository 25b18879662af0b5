//! Tests builds for another architecture that need no emulator.

use crate::container::{Fixture, RECIPE, archive};
use std::fs;
use stead_core::{Architecture, Failure, ImageName};
use stead_image::{BuildRequest, ImageError, Store, build, builtin, builtin_recipe, oci, plan};
use stead_testkit::stead_test;

fn other() -> Architecture {
    Architecture::ALL.into_iter().find(|it| *it != Architecture::HOST).unwrap()
}

#[stead_test(files)]
fn an_image_for_another_architecture_has_its_own_name_and_platform() {
    let fixture = Fixture::new();
    let store = Store::open(&fixture.path("store")).unwrap();
    let native = fixture.build(&store, RECIPE);
    let request = BuildRequest { architecture: other(), ..fixture.request(RECIPE) };
    let foreign = build(&store, &request, &mut drop).unwrap();
    assert_eq!(foreign.name.as_str(), format!("pause-{}", other()));
    assert_eq!(store.native_manifest(&"pause".parse::<ImageName>().unwrap()).unwrap().0, native.digest);
    assert!(matches!(store.native_manifest(&foreign.name), Err(ImageError::Architecture { .. })));
    let selector = oci::Selector { architecture: other().to_string(), reference: None };
    oci::settings(&archive(&store, &foreign), &selector).unwrap();
    oci::settings(&archive(&store, &native), &selector).unwrap_err();
}

#[stead_test(files)]
fn inputs_for_the_build_host_are_refused() {
    let fixture = Fixture::new();
    let store = Store::open(&fixture.path("store")).unwrap();
    // The header of this test, which is a static executable.
    let program = fs::read(std::env::current_exe().unwrap()).unwrap();
    fs::write(fixture.path("native"), &program[..4096]).unwrap();
    let expected = format!("built for {}, but the image is for {}", Architecture::HOST, other());
    for recipe in [
        "name: n\nbase: {debian: {suite: trixie}}\n",
        "name: c\nkind: container\nbase: scratch\nfiles: [{path: /p, source: native}]\n",
        "name: c\nkind: container\nbase: scratch\nprograms: [{path: native}]\n",
    ] {
        let request = BuildRequest {
            architecture: other(),
            stead_node: fixture.path("native"),
            ..fixture.request(recipe)
        };
        let error = plan(&store, &request).and_then(|_| build(&store, &request, &mut drop)).unwrap_err();
        assert!(error.is_bad_input() && error.to_string().contains(&expected), "{recipe}: {error}");
    }
    assert!(store.list().unwrap().is_empty());
}

#[test]
fn built_in_recipes_apply_to_every_architecture() {
    for name in builtin::names() {
        for architecture in Architecture::ALL {
            builtin_recipe(name).unwrap().select(architecture).expect(name);
        }
    }
}
