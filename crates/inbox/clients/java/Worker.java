import java.net.URL;
import java.net.URLClassLoader;
import java.nio.file.Files;
import java.nio.file.Path;
import javax.tools.ToolProvider;

/**
 * Runs examples/ReportWorker.java without installing the library. Java 17 launches only a single source file,
 * so this one compiles the others.
 *
 * <pre>
 * mvn dependency:copy-dependencies -DoutputDirectory=jars
 * DATABASE_URL=postgres://... AMQP_URL=amqp://... java -cp 'jars/*' Worker.java QUEUE
 * </pre>
 */
public final class Worker {
    public static void main(String[] arguments) throws Exception {
        var project = Path.of(Worker.class.getProtectionDomain().getCodeSource().getLocation().toURI());
        while (!Files.exists(project.resolve("pom.xml"))) {
            project = project.getParent();
        }
        var classes = Files.createTempDirectory("postrider-classes");
        int status = ToolProvider.getSystemJavaCompiler().run(null, null, null, "-d", classes.toString(),
                "-sourcepath", project.resolve("src/main/java").toString(),
                project.resolve("examples/ReportWorker.java").toString());
        try (var files = Files.walk(classes)) {
            files.forEach(file -> file.toFile().deleteOnExit());
        }
        if (status != 0) {
            System.exit(status);
        }
        try (var loader = new URLClassLoader(new URL[] {classes.toUri().toURL()})) {
            loader.loadClass("ReportWorker").getMethod("main", String[].class).invoke(null, (Object) arguments);
        }
    }
}
