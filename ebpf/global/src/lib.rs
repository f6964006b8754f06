//! The attribute [`macro@global`].

use proc_macro::TokenStream;
use quote::{ToTokens as _, quote};
use syn::{FnArg, ItemFn, Pat, ReturnType, Type, parse_macro_input};

/// Makes a function an eBPF global function, which the verifier checks once instead of at each
/// call.
///
/// The kernel takes only the context, numbers, and pointers that may be null, and wants a number
/// back. This attribute converts packets, references, typed numbers and `Step`. The name must be
/// unique, each argument must be used, and zero must be a valid result.
///
/// The kernel checks the type of a context, so a function whose first argument is `impl AnyPacket`
/// is compiled twice: under its own name for tc, and with the suffix `_xdp` for XDP. A program
/// loads only the functions that it calls.
#[proc_macro_attribute]
pub fn global(_: TokenStream, item: TokenStream) -> TokenStream {
    let ItemFn {
        attrs,
        vis,
        sig,
        block,
        ..
    } = parse_macro_input!(item);
    let is = |ty: &Type, name| ty.to_token_stream().to_string() == name;
    let mut names = vec![];
    let mut types = vec![];
    let mut raw_types = vec![];
    let mut lowered = vec![];
    let mut lifted = vec![];
    let mut is_generic = false;
    for input in &sig.inputs {
        let FnArg::Typed(input) = input else {
            panic!("a global function has no receiver")
        };
        let Pat::Ident(syn::PatIdent { ident: name, .. }) = &*input.pat else {
            panic!("an argument has a name")
        };
        let (raw_type, lower, lift) = match &*input.ty {
            Type::Reference(syn::TypeReference {
                mutability, elem, ..
            }) => {
                let kind = if mutability.is_some() {
                    quote!(mut)
                } else {
                    quote!(const)
                };
                let lift = quote!(if #name.is_null() { return core::mem::zeroed() } else { &#mutability *#name });
                (quote!(*#kind #elem), quote!(#name), lift)
            }
            ty if is(ty, "Skb") || is(ty, "Frame") => (
                quote!(*mut <#ty as crate::kernel::packet::AnyPacket>::Context),
                quote!(#name.raw()),
                quote!(#ty::new(#name)),
            ),
            ty if is(ty, "impl AnyPacket") => {
                assert!(names.is_empty(), "the packet is the first argument");
                is_generic = true;
                (
                    quote!(*mut <Packet as AnyPacket>::Context),
                    quote!(#name.as_ptr().cast()),
                    quote!(Packet::new(#name)),
                )
            }
            ty if is(ty, "CtKind") => (quote!(u8), quote!(#name.0), quote!(CtKind(#name))),
            ty if is(ty, "Cause") => (quote!(u16), quote!(#name.0), quote!(Cause(#name))),
            ty if is_flags(ty) => (
                quote!(<#ty as skep_abi::Flags>::Bits),
                quote!(#name.bits()),
                quote!(<#ty>::from_bits_retain(#name)),
            ),
            ty => (quote!(#ty), quote!(#name), quote!(#name)),
        };
        names.push(name);
        types.push(&input.ty);
        raw_types.push(raw_type);
        lowered.push(lower);
        lifted.push(lift);
    }
    let name = &sig.ident;
    let inputs = &sig.inputs;
    let output = &sig.output;
    let body = quote!(body(#(#lifted),*));
    let call = quote!(#name(#(#lowered),*));
    let (raw_output, body, call) = match output {
        ReturnType::Default => (quote!(u32), quote!(#body; 0), quote!(#call;)),
        ReturnType::Type(_, ty) if is(ty, "Step") => (
            quote!(u32),
            quote!(crate::step::encode(#body)),
            quote!(crate::step::decode(#call)),
        ),
        ReturnType::Type(_, ty) if is_flags(ty) => (
            quote!(<#ty as skep_abi::Flags>::Bits),
            quote!(#body.bits()),
            quote!(<#ty>::from_bits_retain(#call)),
        ),
        ReturnType::Type(_, ty) => (quote!(#ty), body, call),
    };
    let define = |symbol: &str| {
        quote! {
            #[unsafe(export_name = #symbol)]
            #[inline(never)]
            extern "C" fn #name(#(#names: #raw_types),*) -> #raw_output {
                // SAFETY: the only caller is below, and passes the arguments of a safe function.
                #[allow(unused_unsafe)]
                unsafe { #body }
            }
            #call
        }
    };
    let dispatch = if is_generic {
        let packet = names[0];
        let for_tc = define(&name.to_string());
        let for_xdp = define(&format!("{name}_xdp"));
        quote! {
            if #packet.is_xdp() {
                type Packet = crate::kernel::frame::Frame;
                #for_xdp
            } else {
                type Packet = crate::kernel::skb::Skb;
                #for_tc
            }
        }
    } else {
        define(&name.to_string())
    };

    quote! {
        #(#attrs)*
        #[inline(always)]
        #vis fn #name(#(#names: #types),*) #output {
            #[inline(always)]
            fn body(#inputs) #output #block

            #dispatch
        }
    }
    .into()
}

/// Whether a type is one of the ABI's flags. In BTF these are structs, which the kernel refuses as
/// arguments and results.
fn is_flags(ty: &Type) -> bool {
    let name = ty.to_token_stream().to_string();
    name.ends_with("Flags") || name == "FlowVerdict"
}
