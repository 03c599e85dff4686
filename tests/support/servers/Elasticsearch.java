import java.nio.file.Path;
import java.util.Map;
import java.util.Set;
import org.elasticsearch.common.logging.LogConfigurator;
import org.elasticsearch.common.settings.Settings;
import org.elasticsearch.env.Environment;
import org.elasticsearch.node.Node;
import org.elasticsearch.plugins.PluginsLoader;

/** Runs a single Elasticsearch node, with settings given as NAME=VALUE arguments. */
class Elasticsearch {
    public static void main(String[] arguments) throws Exception {
        var builder = Settings.builder();
        for (var argument : arguments) {
            var pair = argument.split("=", 2);
            builder.put(pair[0], pair[1]);
        }
        var settings = builder.build();
        // The stock launcher expects a complete distribution and won't run as root.
        LogConfigurator.configureESLogging();
        var folder = Path.of(settings.get("path.home"), "modules");
        var modules = PluginsLoader.loadModulesBundles(folder, false);
        var plugins = PluginsLoader.createPluginsLoader(modules, Set.of(), Map.of(), false);
        new Node(new Environment(settings, null), plugins).start();
        Thread.currentThread().join();
    }
}
