using System.Reflection;
using System.Runtime.CompilerServices;
using System.Text.RegularExpressions;

namespace Postrider.Tests;

/// <summary>Compares the reference in the manual with the public members of the library.</summary>
static partial class Reference
{
    const BindingFlags Public = BindingFlags.Public | BindingFlags.Instance | BindingFlags.Static | BindingFlags.DeclaredOnly;
    static readonly NullabilityInfoContext Nullability = new();
    static readonly Dictionary<Type, string> Keywords = new()
    {
        [typeof(bool)] = "bool",
        [typeof(byte)] = "byte",
        [typeof(int)] = "int",
        [typeof(long)] = "long",
        [typeof(object)] = "object",
        [typeof(string)] = "string",
    };

    public static void Check()
    {
        var folder = Environment.GetEnvironmentVariable("DOCS") ?? throw new InvalidOperationException("Set DOCS.");
        var page = File.ReadAllText(Path.Combine(folder, "api-csharp.md"));
        var code = page.Split("```csharp\n")[1].Split("```")[0];
        var documented = CommentsAndSpace().Replace(code, " ").Replace("( ", "(")
            .Split(';', StringSplitOptions.TrimEntries | StringSplitOptions.RemoveEmptyEntries);
        var exported = typeof(Inbox).Assembly.GetExportedTypes().SelectMany(Signatures).ToList();
        var differences = exported.Except(documented).Select(line => $"missing from the reference: {line}")
            .Concat(documented.Except(exported).Select(line => $"only in the reference: {line}")).ToList();
        if (differences.Count > 0) throw new InvalidOperationException(string.Join('\n', differences));
    }

    static IEnumerable<string> Signatures(Type type)
    {
        var isRecord = type.GetMethod("<Clone>$") is not null;
        var kind = isRecord ? "record" : type.IsAbstract ? "static class" : "class";
        yield return $"{kind} {type.Name}{(type.BaseType == typeof(object) ? "" : $" : {type.BaseType?.Name}")}";
        // A record's constructor also declares properties.
        var positional = type.GetConstructors().Where(_ => isRecord).SelectMany(item => item.GetParameters()).ToList();
        foreach (var member in type.GetMembers(Public).Where(item => !item.IsDefined(typeof(CompilerGeneratedAttribute))))
        {
            if (member is PropertyInfo && positional.Exists(parameter => parameter.Name == member.Name)) continue;
            var name = $"{type.Name}.{member.Name}";
            yield return member switch
            {
                ConstructorInfo constructor => $"new {type.Name}({Parameters(constructor)})",
                MethodInfo method =>
                    $"{(method.IsStatic ? "static " : "")}{Name(Nullability.Create(method.ReturnParameter))} {name}({Parameters(method)})",
                PropertyInfo property => $"{Name(Nullability.Create(property))} {name}",
                _ => name,
            };
        }
    }

    static string Parameters(MethodBase method) => string.Join(", ", method.GetParameters().Select(parameter =>
        $"{Name(Nullability.Create(parameter))} {parameter.Name}" + parameter.DefaultValue switch
        {
            _ when !parameter.HasDefaultValue => "",
            null => parameter.ParameterType == typeof(CancellationToken) ? " = default" : " = null",
            string text => $" = \"{text}\"",
            var value => $" = {value}",
        }));

    static string Name(NullabilityInfo info)
    {
        var type = Nullable.GetUnderlyingType(info.Type) ?? info.Type;
        var name = type.IsGenericType
            ? $"{type.Name.Split('`')[0]}<{string.Join(", ", info.GenericTypeArguments.Select(Name))}>"
            : Keywords.GetValueOrDefault(type, type.Name);
        return info.ReadState == NullabilityState.Nullable ? name + "?" : name;
    }

    [GeneratedRegex(@"(//.*|\s)+")]
    private static partial Regex CommentsAndSpace();
}
