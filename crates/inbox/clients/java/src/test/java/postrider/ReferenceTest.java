package postrider;

import static java.util.stream.Collectors.joining;
import static org.junit.jupiter.api.Assertions.assertEquals;

import java.lang.reflect.Executable;
import java.lang.reflect.Member;
import java.lang.reflect.Modifier;
import java.lang.reflect.RecordComponent;
import java.lang.reflect.Type;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import java.util.TreeSet;
import java.util.regex.Pattern;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;

/** Compares the reference in the manual with the public API. DOCS names the manual's folder. */
class ReferenceTest {
    private static final Set<String> IMPLIED = Set.of("equals", "hashCode", "toString", "values", "valueOf");

    @Test
    void theReferenceListsExactlyThePublicMembers() throws Exception {
        var documented = documented();
        var declared = declared();
        assertEquals(List.of(), declared.stream().filter(it -> !documented.contains(it)).toList(), "undocumented");
        assertEquals(List.of(), documented.stream().filter(it -> !declared.contains(it)).toList(), "not in the code");
    }

    /** The code spans in each type's list. */
    private static Set<String> documented() throws Exception {
        var page = Path.of(System.getenv().getOrDefault("DOCS", "../../../../docs"), "api-java.md");
        var members = new TreeSet<String>();
        for (var section : Files.readString(page).split("\n## ")) {
            var type = section.lines().findFirst().orElseThrow();
            section.lines().filter(line -> line.startsWith("- `"))
                    .flatMap(item -> Pattern.compile("`(.+?)`").matcher(item).results())
                    .forEach(span -> members.add(type + ": " + span.group(1)));
        }
        return members;
    }

    private static Set<String> declared() throws Exception {
        var members = new TreeSet<String>();
        var classes = Path.of(Inbox.class.getProtectionDomain().getCodeSource().getLocation().toURI());
        for (var file : classes.resolve("postrider").toFile().list((folder, name) -> name.endsWith(".class"))) {
            var type = Class.forName("postrider." + file.replace(".class", ""));
            if (Modifier.isPublic(type.getModifiers())) {
                var name = type.getCanonicalName().substring("postrider.".length());
                members(type).forEach(member -> members.add(name + ": " + member));
            }
        }
        return members;
    }

    private static List<String> members(Class<?> type) {
        var components = type.isRecord() ? List.of(type.getRecordComponents()) : List.<RecordComponent>of();
        var canonical = components.stream().map(RecordComponent::getType).toList();
        var members = new ArrayList<String>();
        Stream.of(type.getDeclaredFields()).filter(ReferenceTest::isListed).forEach(it -> members.add(it.getName()));
        for (var constructor : type.getConstructors()) {
            boolean isCanonical = type.isRecord() && List.of(constructor.getParameterTypes()).equals(canonical);
            members.add((isCanonical ? "record " : "") + type.getSimpleName() + signature(constructor));
        }
        for (var method : type.getDeclaredMethods()) {
            if (isListed(method) && components.stream().noneMatch(it -> it.getAccessor().equals(method))) {
                members.add((Modifier.isStatic(method.getModifiers()) ? "static " : "")
                        + name(method.getGenericReturnType()) + " " + method.getName() + signature(method));
            }
        }
        return members;
    }

    private static boolean isListed(Member member) {
        return Modifier.isPublic(member.getModifiers()) && !member.isSynthetic() && !IMPLIED.contains(member.getName());
    }

    private static String signature(Executable code) {
        var typed = Stream.of(code.getParameters()).map(it -> name(it.getParameterizedType()) + " " + it.getName());
        var thrown = Stream.of(code.getExceptionTypes()).map(ReferenceTest::name).collect(joining(", "));
        return typed.collect(joining(", ", "(", ")")) + (thrown.isEmpty() ? "" : " throws " + thrown);
    }

    private static String name(Type type) {
        return type.getTypeName().replaceAll("\\w+[.$]", "");
    }
}
