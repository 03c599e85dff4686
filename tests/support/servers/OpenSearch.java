import java.util.List;
import org.opensearch.Version;
import org.opensearch.common.settings.Settings;
import org.opensearch.env.Environment;
import org.opensearch.node.Node;
import org.opensearch.plugins.PluginInfo;
import org.opensearch.transport.Netty4ModulePlugin;

/** Runs a single OpenSearch node, with settings given as NAME=VALUE arguments. */
class OpenSearch extends Node {
    OpenSearch(Settings settings) {
        var name = Netty4ModulePlugin.class.getName();
        var http = new PluginInfo(name, "HTTP", "1", Version.CURRENT, "25", name, null, List.of(), false);
        // The stock launcher expects plugin directories and won't run as root.
        super(new Environment(settings, null), List.of(http), true);
    }

    public static void main(String[] arguments) throws Exception {
        var settings = Settings.builder();
        for (var argument : arguments) {
            var pair = argument.split("=", 2);
            settings.put(pair[0], pair[1]);
        }
        new OpenSearch(settings.build()).start();
        Thread.currentThread().join();
    }
}
