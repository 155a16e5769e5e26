package io.palm.junit;

import java.util.Arrays;
import java.util.List;
import java.util.stream.Stream;
import org.junit.jupiter.api.extension.Extension;
import org.junit.jupiter.api.extension.ExtensionContext;
import org.junit.jupiter.api.extension.ExtensionContext.Namespace;
import org.junit.jupiter.api.extension.ParameterContext;
import org.junit.jupiter.api.extension.ParameterResolver;
import org.junit.jupiter.api.extension.TestExecutionExceptionHandler;
import org.junit.jupiter.api.extension.TestTemplateInvocationContext;
import org.junit.jupiter.api.extension.TestTemplateInvocationContextProvider;
import org.opentest4j.AssertionFailedError;
import org.opentest4j.TestAbortedException;

/** Runs a {@link Simulated} test once per seed, and adds the run's history to its failure message. */
final class SimulatedExtension implements TestTemplateInvocationContextProvider {
    @Override
    public boolean supportsTestTemplate(ExtensionContext context) {
        return context.getRequiredTestMethod().isAnnotationPresent(Simulated.class);
    }

    @Override
    public Stream<TestTemplateInvocationContext> provideTestTemplateInvocationContexts(ExtensionContext context) {
        long[] seeds = context.getRequiredTestMethod().getAnnotation(Simulated.class).seeds();
        Long chosenSeed = Long.getLong("palm.seed");
        return Arrays.stream(chosenSeed == null ? seeds : new long[] {chosenSeed}).mapToObj(SeedInvocation::new);
    }

    private record SeedInvocation(long seed) implements TestTemplateInvocationContext {
        @Override
        public String getDisplayName(int invocation) {
            return "seed " + seed;
        }

        @Override
        public List<Extension> getAdditionalExtensions() {
            return List.of(new RunExtension(seed));
        }
    }

    private static final class RunExtension implements ParameterResolver, TestExecutionExceptionHandler {
        private final long seed;
        private Simulation simulation;

        RunExtension(long seed) {
            this.seed = seed;
        }

        @Override
        public boolean supportsParameter(ParameterContext parameter, ExtensionContext context) {
            return parameter.getParameter().getType() == Simulation.class;
        }

        @Override
        public Object resolveParameter(ParameterContext parameter, ExtensionContext context) {
            Simulator simulator = context.getRoot().getStore(Namespace.create(Simulator.class))
                .getOrComputeIfAbsent(Simulator.class, key -> new Simulator(), Simulator.class);
            String name = context.getRequiredTestClass().getSimpleName() + "-" + context.getRequiredTestMethod().getName() + "-" + seed;
            simulation = new Simulation(context.getRequiredTestMethod().getAnnotation(Simulated.class), seed, simulator, name);
            return simulation;
        }

        @Override
        public void handleTestExecutionException(ExtensionContext context, Throwable error) throws Throwable {
            if (simulation == null || error instanceof TestAbortedException) {
                throw error;
            }
            String test = context.getRequiredTestClass().getName() + "#" + context.getRequiredTestMethod().getName();
            String text = (error instanceof AssertionError ? error.getMessage() : error.toString()) + simulation.failureDetails(test);
            AssertionFailedError detailed = error instanceof AssertionFailedError failed && failed.isExpectedDefined()
                ? new AssertionFailedError(text, failed.getExpected(), failed.getActual(), error.getCause())
                : new AssertionFailedError(text, error instanceof AssertionError ? error.getCause() : error);
            detailed.setStackTrace(error.getStackTrace());
            throw detailed;
        }
    }
}
