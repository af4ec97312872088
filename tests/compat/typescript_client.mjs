// Prints what the declarations of the built TypeScript client offer, for facts.py. The arguments
// are the directories of the compiler and of the client.
//
//     typescript PLACE is a value       the export exists when the program runs
//     typescript PLACE takes N          so many arguments suffice
//     typescript PLACE may be TYPE      the caller may give this member of a union
//     typescript PLACE may be empty     no property is required
//     typescript PLACE is TYPE          the caller gets exactly this
//
// `f(0)` is the first parameter of `f`, and `f()` its result.

import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { join } from "node:path";

const [compiler, client] = process.argv.slice(2);
const ts = createRequire(import.meta.url)(compiler);

const entry = join(client, JSON.parse(readFileSync(join(client, "package.json"))).exports.types);
const program = ts.createProgram([entry], {
  strict: true,
  module: ts.ModuleKind.NodeNext,
  lib: ["lib.es2023.d.ts"],
  types: ["node"],
  typeRoots: [join(compiler, "../@types")],
});
const checker = program.getTypeChecker();
const exported = checker.getExportsOfModule(
  checker.getSymbolAtLocation(program.getSourceFile(entry)),
);

const say = (fact) => console.log(`typescript ${fact}`);
const members = (type) => (type.isUnion() ? type.types : [type]);
const isOptional = (symbol) => Boolean(symbol.flags & ts.SymbolFlags.Optional);

/** Whether users can write this name. They cannot for type parameters and private types. */
const isPublic = (name) =>
  exported.some((it) => it.name === name) ||
  checker.resolveName(name, undefined, ts.SymbolFlags.Type, false);

/** A type as text, without the names of parameters, and with `_` for names that are not public. */
function text(type) {
  const isCallback = type.getCallSignatures().length > 0 && type.aliasSymbol;
  const flags = ts.TypeFormatFlags.NoTruncation | (isCallback ? ts.TypeFormatFlags.InTypeAlias : 0);
  return checker
    .typeToString(type, undefined, flags)
    .replace(/\w+: /g, "")
    .replace(/\b[A-Z]\w*/g, (name) => (isPublic(name) ? name : "_"));
}

/** A type that callers give. It may become wider. */
function given(place, type) {
  for (const member of members(type)) {
    if (member.isIntersection()) properties(place, member);
    else if (!(member.flags & ts.TypeFlags.Undefined)) say(`${place} may be ${text(member)}`);
  }
}

function gotten(place, type) {
  const texts = members(type).map(text);
  say(`${place} is ${texts.sort().join(" | ")}`);
}

function signatures(place, list) {
  for (const signature of list) {
    const declaration = signature.getDeclaration();
    const required = declaration.parameters.filter((it) => !it.questionToken && !it.dotDotDotToken);
    for (let count = required.length; count <= signature.parameters.length; count++) {
      say(`${place} takes ${count}`);
    }
    signature.parameters.forEach((parameter, index) => {
      given(`${place}(${index})`, checker.getTypeOfSymbol(parameter));
    });
    gotten(`${place}()`, signature.getReturnType());
  }
}

function properties(place, type) {
  const all = type.getProperties();
  if (all.every(isOptional)) say(`${place} may be empty`);
  for (const property of all) {
    const [declaration, inner] = [property.declarations[0], checker.getTypeOfSymbol(property)];
    const isInherited = program.isSourceFileDefaultLibrary(declaration.getSourceFile());
    if (isInherited || property.name.startsWith("#")) continue;

    const name = `${place}.${property.name}`;
    if (property.flags & ts.SymbolFlags.Method) signatures(name, inner.getCallSignatures());
    else if (isOptional(property)) given(name, inner);
    else gotten(name, inner);
  }
}

for (const alias of exported) {
  const symbol = alias.flags & ts.SymbolFlags.Alias ? checker.getAliasedSymbol(alias) : alias;
  const isTypeOnly = alias.declarations.some(ts.isTypeOnlyImportOrExportDeclaration);
  if (symbol.flags & ts.SymbolFlags.Value && !isTypeOnly) {
    const type = checker.getTypeOfSymbol(symbol);
    say(`${alias.name} is a value`);
    signatures(alias.name, type.getCallSignatures());
    signatures(`new ${alias.name}`, type.getConstructSignatures());
  }
  if (symbol.flags & ts.SymbolFlags.Type) {
    const type = checker.getDeclaredTypeOfSymbol(symbol);
    if (type.isUnion()) given(alias.name, type);
    else properties(alias.name, type);
    signatures(alias.name, type.getCallSignatures());
    for (const base of type.getBaseTypes() ?? []) {
      if (base.symbol.name === "Error") say(`${alias.name} is an Error`);
    }
  }
}
